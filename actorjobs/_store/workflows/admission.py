"""Insert runs that relate to other runs: idempotency keys, uniqueness, replays, dependencies and batches."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from operator import itemgetter
from typing import TypeAlias

from sqlalchemy import Connection, select, update

from actorjobs._codec.encryption import is_encrypted, key_id_of, key_missing
from actorjobs._jobs.dispatch.envelopes import Envelopes, outline
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.lifecycle import REOPENABLE
from actorjobs._model.run import Accepted, Envelope, RunState
from actorjobs._store.context import StoreCore, note_event
from actorjobs._store.engine.dispatches import GONE, Changes, already_inserted
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.new_rows import New, NewRows
from actorjobs._store.workflows.new_dependencies import held_back, is_tied, note_ties, refused
from actorjobs._store.workflows.steps import begin_at
from actorjobs._store.workflows.successors import holder_of, take_over
from actorjobs._store.workflows.uniqueness import (
    is_replaceable,
    is_unique_while_queued,
    kin,
    lock_started_twins,
    replace,
    supersede,
    twin_of,
)
from actorjobs.errors import DuplicateRun, IdempotencyConflict, StoreUnavailable

KEY_WAIT_SECONDS = 5.0
"""How long a group of keyed dispatches waits for another open transaction that holds one of their keys."""
CONFLICT_TRIES = 10
"""How often a dispatch is tried again, when the run that kept it out has gone before it could be read."""
Successors: TypeAlias = list[tuple[str, str]]
"""Ids of runs that have ended, each with that of a new run that does its work."""


def _likeness(new: New) -> object:
    """Equal for dispatches that get the same run, so that only one of a group has to ask for it while it holds a lock
    that others wait for. None for one that may change something or get an error, or can find no run but its own."""
    envelope, row = new
    if envelope.replay_of is not None or (envelope.idempotency_key is None and envelope.unique is None):
        return None
    if envelope.unique is not None and Unique.from_json(envelope.unique).on_conflict != "return":
        return None
    facts = (row[name] for name in ("fingerprint", "uniqueness_config", "unique_digest"))
    return envelope.tenant, envelope.job, envelope.idempotency_key, envelope.on_failed_key, *facts


class Admission:
    """Decides for each envelope whether it creates a run or resolves to an existing one."""

    def __init__(self, core: StoreCore) -> None:
        self._core = core

    def admit(
        self,
        connection: Connection,
        envelopes: Sequence[Envelope],
        rows: NewRows,
        key_wait_seconds: float | None = None,
    ) -> tuple[list[Accepted | Exception], Changes]:
        """The answers, and what has to change in older runs if the answers stand."""
        successors, answers = Successors(), dict[int, Accepted | Exception]()
        changes: Changes = [partial(take_over, self._core, connection, successors)]
        are_alike, envelopes = isinstance(envelopes, Envelopes), outline(envelopes)
        has_ties = any(map(is_tied, envelopes))
        if has_ties:
            refusals = refused(self._core, connection, envelopes)
            rows = [refusals.get(i, row) for i, row in enumerate(rows)]
            envelopes = [held_back(one) for one in envelopes]
        new = {i: (envelopes[i], row) for i, row in enumerate(rows) if not isinstance(row, Exception)}
        is_exclusive = any(one.idempotency_key is not None or one.unique is not None for one, _ in new.values())
        given = dict[object, str]()  # runs by the likeness of those that got them
        patience = self._core.dialect.waiting_at_most(connection, key_wait_seconds or KEY_WAIT_SECONDS)
        with patience if is_exclusive else nullcontext():
            lock_started_twins(self._core, connection, new.values())
            for _ in range(CONFLICT_TRIES):
                asked = [index for index in new if index not in answers]
                if not asked:
                    break
                some = [new[index] for index in asked]
                went_in = self._core.add_runs(connection, self._core.namespace, some, are_alike=are_alike)
                # The new ones first: a replay among them is the answer for the key of the run that it repeats.
                for index, is_new in sorted(zip(asked, went_in, strict=True), key=itemgetter(1), reverse=True):
                    envelope, run_id = new[index][0], new[index][1]["id"]
                    alike = None if has_ties else _likeness(new[index])
                    if not is_new and alike in given:
                        answers[index] = Accepted(run_id=given[alike], existing=True)
                        continue
                    if not is_new:
                        if (answer := self._existing(connection, new[index], changes, successors)) is not None:
                            answers[index] = answer
                        if alike is not None and isinstance(answer, Accepted):
                            given[alike] = answer.run_id
                        continue
                    if alike is not None:
                        given[alike] = run_id
                    answers[index] = Accepted(run_id=run_id, existing=False)
                    if envelope.replay_of is not None:
                        successors.append((envelope.replay_of, run_id))
                    if envelope.replay_of is not None and (step := envelope.replay_from) is not None:
                        changes.append(partial(begin_at, self._core, connection, step, envelope.replay_of, run_id))
                    if is_unique_while_queued(envelope):
                        changes.append(partial(supersede, self._core, connection, new[index]))
        if has_ties:
            changes.append(
                partial(note_ties, self._core, connection, [(envelopes[i], answer) for i, answer in answers.items()])
            )
        gone = StoreUnavailable(GONE)
        return [row if isinstance(row, Exception) else answers.get(i, gone) for i, row in enumerate(rows)], changes

    def _existing(
        self, connection: Connection, one: New, changes: Changes, successors: Successors
    ) -> Accepted | Exception | None:
        """The answer to an envelope that another run kept out; None when that is gone by now."""
        envelope = one[0]
        return (
            already_inserted(self._core, connection, one[1]["id"])
            or (self._key_holder(connection, one, successors) if envelope.idempotency_key is not None else None)
            or (self._twin(connection, one, changes) if envelope.unique is not None else None)
        )

    def _key_holder(self, connection: Connection, new: New, successors: Successors) -> Accepted | Exception | None:
        """The answer when a run has the envelope's idempotency key."""
        envelope = new[0]
        is_holder = runs.c.idempotency_key == envelope.idempotency_key
        facts = (runs.c[name] for name in ("id", "state", "attempt", "fingerprint", "key_expires_at"))
        of_key = select(*facts).where(*kin(self._core, envelope), is_holder)
        holder = self._core.fetch_one(connection, self._core.dialect.of_now(of_key))
        if holder is None:
            return None
        now, expires_at = self._core.now(connection), holder["key_expires_at"]
        is_expired = expires_at is not None and expires_at <= now
        present = holder_of(self._core, connection, holder["id"]) or holder
        if envelope.on_failed_key == "new" and RunState(present["state"]) in REOPENABLE:
            # A replay may take its place at this moment, in another transaction or in this one.
            present = holder_of(self._core, connection, present["id"], lock=True) or present
            if (replay := dict(successors).get(present["id"])) is not None:
                present = {"id": replay, "state": RunState.QUEUED}
        if is_expired or (envelope.on_failed_key == "new" and RunState(present["state"]) in REOPENABLE):
            is_same = runs.c.idempotency_key == envelope.idempotency_key, runs.c.state == holder["state"]
            free = update(runs).where(runs.c.id == holder["id"], *is_same)
            if connection.execute(free.values(idempotency_key=None, key_expires_at=None)).rowcount:
                note_event(connection, [holder], "key_released", RunState(holder["state"]), now, to=envelope.id)
            if not is_expired:
                successors.append((holder["id"], envelope.id))
            return None
        fingerprint = holder["fingerprint"] or ""
        if is_encrypted(fingerprint):
            return key_missing(key_id_of(fingerprint))
        if fingerprint != new[1]["fingerprint"]:
            return IdempotencyConflict(
                f"the idempotency key was used for {envelope.job} with another payload, by run {holder['id']}: "
                "use a new key for new work",
                run_id=holder["id"],
            )
        return Accepted(run_id=present["id"], existing=True)

    def _twin(self, connection: Connection, new: New, changes: Changes) -> Accepted | Exception | None:
        """The answer when another run has the place of this unique one, by the envelope's `on_conflict`."""
        envelope, unique = new[0], Unique.from_json(new[0].unique)
        twin = twin_of(self._core, connection, new, lock=unique.on_conflict == "replace")
        if twin is None:
            return None
        if unique.on_conflict == "raise":
            return DuplicateRun(
                f"run {twin['id']} of {envelope.job} is {twin['state']} and unique: wait for it, or cancel it",
                run_id=twin["id"],
            )
        if unique.on_conflict != "replace" or not is_replaceable(connection, twin):
            return Accepted(run_id=twin["id"], existing=True)
        changes.append(partial(replace, self._core, connection, twin, new))
        return Accepted(run_id=twin["id"], existing=True, replaced=True)
