"""Dispatches: envelopes become rows, in groups or in a transaction of the caller's."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sqlalchemy import Connection, select

from actorjobs._jobs.dispatch.envelopes import outline
from actorjobs._model.run import Accepted, Envelope
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import StoreContext, delete_runs
from actorjobs._store.engine.extensions import AdmissionPolicy
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.database import LockTimeout
from actorjobs._store.sql.new_rows import LARGE_INSERT_SIZE, NewRows, envelopes_to_rows
from actorjobs._store.user_transactions import UserTransactions
from actorjobs.errors import InvalidOption, StoreUnavailable

KEY_WAIT_ALONE_SECONDS = 0.1

GONE = "the run that conflicts with this dispatch kept disappearing: dispatch again"


class Dispatches:
    """`store.dispatches`: what makes runs."""

    def __init__(self, core: StoreContext, callers: UserTransactions, admission: AdmissionPolicy) -> None:
        self._context = core
        self._callers = callers
        self._admission = admission

    async def insert(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted | Exception]:
        """Accept each envelope on its own: a conflict or an error is the answer to that one alone."""
        database = self._context.database
        if not self._admission.is_needed(envelopes):
            return await database.write(lambda c: self._accept_plain(c, envelopes), only="one statement")
        try:
            return await database.write(lambda connection: self.accept_each(connection, envelopes))
        except LockTimeout:
            return [await self._accept_alone(envelope) for envelope in envelopes]

    def _accept_plain(self, connection: Connection, envelopes: Sequence[Envelope]) -> list[Accepted | Exception]:
        """Insert envelopes that can conflict only with an earlier dispatch of themselves."""
        rows = envelopes_to_rows(envelopes)
        new = [(one, row) for one, row in zip(envelopes, rows, strict=True) if not isinstance(row, Exception)]
        went_in = iter(self._context.add_runs(connection, self._context.namespace, new) if new else ())
        answers: list[Accepted | Exception] = []
        for row in rows:
            if isinstance(row, Exception):
                answers.append(row)
            elif next(went_in):
                answers.append(Accepted(run_id=row["id"], existing=False))
            else:
                answers.append(already_inserted(self._context, connection, row["id"]) or StoreUnavailable(GONE))
        return answers

    async def _accept_alone(self, envelope: Envelope) -> Accepted | Exception:
        """Retry one envelope of a group that timed out waiting for another transaction's lock."""

        def work(connection: Connection) -> Accepted | Exception:
            return self.accept_each(connection, [envelope], KEY_WAIT_ALONE_SECONDS)[0]

        try:
            return await self._context.database.write(work)
        except LockTimeout:
            return StoreUnavailable(
                f"another open transaction holds the key or the place of run {envelope.id}: dispatch again later"
            )

    def accept_each(
        self, connection: Connection, envelopes: Sequence[Envelope], key_wait_seconds: float | None = None
    ) -> list[Accepted | Exception]:
        """`insert` as a part of a transaction of the store's."""
        result = self._admission.admit(connection, envelopes, envelopes_to_rows(envelopes), key_wait_seconds)
        result.apply()
        return result.results

    async def insert_all(self, envelopes: Sequence[Envelope], tx: Transaction | None = None) -> Sequence[Accepted]:
        """Accept all envelopes or none, in the caller's transaction if one is passed.

        A database with a single writer commits thousands of plain runs in several parts,
        so that other writers are not starved.
        """
        if tx is not None:
            return await self._callers.run(tx, lambda connection: self._accept_all(connection, envelopes))
        most = self._context.dialect.max_insert_size or len(envelopes)
        if len(envelopes) > most and not self._admission.is_needed(outline(envelopes)):
            answers: list[Accepted] = []
            try:
                for start in range(0, len(envelopes), most):
                    answers += await self.insert_all(envelopes[start : start + most])
            except StoreUnavailable as error:
                error.may_have_committed |= bool(answers)
                raise
            return answers
        # Much is prepared in a thread of its own, where it holds up neither the loop nor other writers.
        rows = await asyncio.to_thread(envelopes_to_rows, envelopes) if len(envelopes) >= LARGE_INSERT_SIZE else None
        return await self._context.requests.write(lambda connection: self._accept_all(connection, envelopes, rows))

    def insert_in(self, envelopes: Sequence[Envelope], tx: Transaction) -> Sequence[Accepted]:
        """Accept all or none in a synchronous transaction of the caller's, in the caller's thread."""
        return self._callers.run_sync(tx, lambda connection: self._accept_all(connection, envelopes))

    def _accept_all(
        self, connection: Connection, envelopes: Sequence[Envelope], rows: NewRows | None = None
    ) -> list[Accepted]:
        result = self._admission.admit(connection, envelopes, rows or envelopes_to_rows(envelopes))
        answers = result.results
        for index, answer in enumerate(answers):
            if isinstance(answer, Exception):
                # The caller's transaction may go on, therefore the others are taken out of it.
                new = [other.run_id for other in answers if isinstance(other, Accepted) and not other.existing]
                delete_runs(connection, new)
                if len(answers) > 1:
                    answer.args = (f"envelope {index}: {answer}",)
                raise answer
        result.apply()
        return [answer for answer in answers if isinstance(answer, Accepted)]


def already_inserted(core: StoreContext, connection: Connection, run_id: str) -> Accepted | Exception | None:
    """The answer when this very run was dispatched before."""
    of_id = select(runs.c.namespace).where(runs.c.id == run_id)
    namespace = connection.execute(core.dialect.read_latest(of_id)).scalar()
    if namespace is None:
        return None
    if namespace != core.namespace:
        return InvalidOption(f"run id {run_id} is taken in another namespace")
    return Accepted(run_id=run_id, existing=True)
