"""Attempts: workers claim runs, report on them and settle them. The number of the attempt fences every write."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Literal, TypeAlias, overload

from sqlalchemy import Connection, literal, or_, select, update
from sqlalchemy.exc import DBAPIError

from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, Fence, Settlement
from actorjobs._model.run import RunState
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import StoreContext, fence_conditions, quarantine
from actorjobs._store.engine.extensions import Claimer, ConflictResolver, SettleHook
from actorjobs._store.schema.tables import RUNNING_SQL, WAITING_SQL, as_indexed, attempts, runs, workers
from actorjobs._store.sql.claim_by_id import ClaimById
from actorjobs._store.sql.database import RestartTransaction, RowLocked
from actorjobs._store.sql.rows import CLAIMED, ProgressRow, Row, row_to_claim, sanitize_row
from actorjobs._store.user_transactions import UserTransactions
from actorjobs.errors import StoreUnavailable, ValueRejected

ProgressUpdate: TypeAlias = tuple[Fence, Literal["progress", "checkpoint"], str]
"""What a running attempt tells of itself, as JSON text."""

TRIED_ALONE = 1000
"""How many runs are claimed one by one after a claim of all has failed. No claim takes more."""

_End: TypeAlias = tuple[str, int, str, str]

_WITHOUT_PAYLOAD = [literal("null").label(name) if name == "payload" else runs.c[name] for name in CLAIMED.values()]


class Attempts:
    """`store.attempts`: what workers do with the runs that they perform."""

    def __init__(
        self,
        core: StoreContext,
        callers: UserTransactions,
        *,
        claimer: Claimer,
        hooks: Sequence[SettleHook],
        resolve_conflict: ConflictResolver,
    ) -> None:
        self._context = core
        self._callers = callers
        self._claimer = claimer
        self._hooks = hooks
        self._resolve_conflict = resolve_conflict

    async def claim_due(self, requests: Sequence[ClaimRequest], owner: str) -> Sequence[ClaimResult]:
        """Find due runs and claim them for `owner`: highest priority first, then the longest due. Rows that another
        transaction has locked are skipped. The `Claimer` must handle all of the requests or none."""
        core = self._context
        try:
            if self._claimer.handles(requests[0]):
                found = await asyncio.gather(*(self._claimer.claim_due(request, owner) for request in requests))
            else:
                found = await core.database.write(
                    lambda c: [core.dialect.claim_due(c, core.namespace, one, owner) for one in requests],
                    only="one statement" if len(requests) == 1 else None,
                )
        except StoreUnavailable:
            raise
        except Exception:
            if not await core.database.write(partial(self._set_aside_due, requests, owner)):
                raise
            return await self.claim_due(requests, owner)
        if core.cipher.keys is not None:
            core.cipher.decrypt_claims(found)
        return found

    def _set_aside_due(self, requests: Sequence[ClaimRequest], owner: str, connection: Connection) -> int:
        """Some due run makes a claim fail for all. Try each alone, and set aside those that fail; their number."""
        now, failing = self._context.now(connection), dict[str, str]()
        by_id = ClaimById(self._context.dialect.syntax)
        for queue in {request.queue for request in requests}:
            due = (runs.c.namespace == self._context.namespace, runs.c.queue == queue, as_indexed(WAITING_SQL))
            query = select(runs.c.id).where(*due, runs.c.available_at <= now)
            in_order = query.order_by(runs.c.priority.desc(), runs.c.available_at).limit(TRIED_ALONE)
            for run_id in connection.execute(in_order.with_for_update(skip_locked=True)).scalars().all():
                trial = connection.begin_nested()
                try:
                    by_id.claim(connection, [run_id], owner, now)
                except DBAPIError as error:
                    if not self._context.database.is_data_error(error):
                        raise  # the run is not to blame
                    failing[run_id] = type(error.orig).__name__
                except (TypeError, ValueError, OverflowError) as error:
                    failing[run_id] = type(error).__name__
                finally:
                    trial.rollback()
        for run_id, name in failing.items():
            quarantine(connection, run_id, now, f"it cannot be claimed: {name}")
        return len(failing)

    async def quarantine(self, fence: Fence, problem: str) -> RunState | None:
        """Make a run whose attempt cannot be recorded a dead letter. None if another attempt owns it by now."""

        def work(connection: Connection) -> RunState | None:
            if connection.execute(select(runs.c.id).where(*fence_conditions(fence)).with_for_update()).first() is None:
                return None
            quarantine(connection, fence.run_id, self._context.now(connection), problem)
            return RunState.DEAD_LETTERED

        return await self._context.database.write(work)

    @overload
    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[RunState | None]: ...
    @overload
    async def settle(
        self, settlements: Sequence[Settlement], *, skip_locked: bool
    ) -> Sequence[RunState | RowLocked | None]: ...
    async def settle(
        self, settlements: Sequence[Settlement], *, skip_locked: bool = False
    ) -> Sequence[RunState | RowLocked | None]:
        """Record how attempts ended. The run's new state, or None where the fence no longer holds. With
        `skip_locked` it does not wait for a run that another transaction has locked, but answers `RowLocked`.

        A cancel request turns every decision but success into `canceled`.
        """
        database = self._context.database
        hooked = [(hook, selected) for hook in self._hooks if (selected := hook.select(settlements))]
        try:
            return await database.write(
                lambda connection: self._settled(connection, settlements, hooked, skip_locked),
                only=None if hooked else "one statement",
            )
        except RestartTransaction:
            pass
        except ValueRejected:
            if len(settlements) > 1 or not await database.write(partial(self._resolve_conflict, settlements[0].fence)):
                raise
        return await self.settle(settlements, skip_locked=skip_locked)

    def _settled(
        self,
        connection: Connection,
        settlements: Sequence[Settlement],
        hooked: Sequence[tuple[SettleHook, Sequence[Settlement]]],
        skip_locked: bool,
    ) -> Sequence[RunState | RowLocked | None]:
        keys = [(one.claim.run_id, one.claim.attempt, one.claim.owner) for one in settlements]
        # Of two ends of one attempt in a group the first one counts.
        first = dict(zip(reversed(keys), reversed(settlements), strict=True))
        settled = self._context.dialect.settle(connection, list(first.values()), skip_locked=skip_locked)
        states = dict(zip(first, settled, strict=True))
        if skip_locked and None in settled:
            done = {run_id for (run_id, _, _), state in states.items() if state is not None}
            hooked = [(hook, [one for one in selected if one.claim.run_id in done]) for hook, selected in hooked]
        for hook, selected in hooked:
            if selected and (queued := hook.apply(connection, selected)):
                states |= {key: RunState.QUEUED for key in states if key[0] in queued}
        answers = [states[key] if s is first[key] else None for key, s in zip(keys, settlements, strict=True)]
        refused = [s for s, state in zip(settlements, answers, strict=True) if state is None]
        if not refused:
            return answers
        skipped = self._skipped(connection, [s.fence for s in refused]) if skip_locked else {}
        recorded = _recorded(connection, refused)
        both = zip(settlements, answers, strict=True)
        return [skipped.get(s.fence) or recorded.get(_end_of(s), state) for s, state in both]

    def _skipped(self, connection: Connection, unwritten: Sequence[Fence]) -> dict[Fence, RowLocked]:
        """Nothing was written for these attempts. If one still owns its run, the row was locked."""
        held = self._context.dialect.held(connection, [fence.run_id for fence in unwritten])
        return {one: RowLocked() for one in unwritten if (one.run_id, one.attempt, one.owner) in held}

    async def settle_in(self, settlement: Settlement, tx: Transaction) -> RunState | None:
        """Record how an attempt ended as a part of the caller's transaction. None where the fence no longer holds."""
        return await self._callers.run(tx, lambda connection: self._context.dialect.settle(connection, [settlement])[0])

    async def save_progress_updates(self, notes: Sequence[ProgressUpdate]) -> Sequence[bool | RowLocked]:
        """Save the progress and the checkpoints of many runs. False where the fence no longer holds, `RowLocked` where
        another transaction has locked the run."""
        rows = dict[Fence, ProgressRow]()
        for fence, column, text in notes:  # of two for one column, the later one counts
            new = ProgressRow(
                run_id=fence.run_id, attempt=fence.attempt, owner=fence.owner, progress=None, checkpoint=None
            )
            rows.setdefault(fence, new)[column] = self._context.cipher.encrypt(fence.job, fence.run_id, text)

        def work(connection: Connection) -> list[bool | RowLocked]:
            saved = self._context.dialect.save_progress_updates(connection, [*rows.values()])
            unwritten = [one for one in rows if (one.run_id, one.attempt, one.owner) not in saved]
            skipped = self._skipped(connection, unwritten) if unwritten else {}
            return [skipped.get(one) or (one.run_id, one.attempt, one.owner) in saved for one, _, _ in notes]

        return await self._context.database.write(work, only="one statement")

    async def running(self, owner: str) -> Sequence[Claim]:
        """The runs that this worker is running, as the store knows it, without their payloads."""
        mine = runs.c.claimed_by == owner, as_indexed(RUNNING_SQL)
        query = select(*_WITHOUT_PAYLOAD).where(*mine)
        return await self._context.database.read(
            lambda connection: [_claim_of(row) for row in connection.execute(query).mappings()]
        )

    async def lost(self, limit: int) -> Sequence[Claim]:
        """Running runs whose worker is dead or gone, oldest claim first, without their payloads."""
        query = (
            select(*_WITHOUT_PAYLOAD)
            .outerjoin(workers, workers.c.id == runs.c.claimed_by)
            .where(
                runs.c.namespace == self._context.namespace,
                as_indexed(RUNNING_SQL),
                or_(workers.c.id.is_(None), workers.c.died_at.is_not(None)),
            )
            .order_by(runs.c.claimed_at, runs.c.id)
            .limit(limit)
        )
        rows = await self._context.database.read(lambda connection: connection.execute(query).mappings().all())
        if nobodys := [row["id"] for row in rows if not isinstance(row["claimed_by"], str)]:
            # Damaged: no fence can hold. The next look finds them under a name.
            named = update(runs).where(runs.c.id.in_(nobodys), as_indexed(RUNNING_SQL)).values(claimed_by="nobody")
            await self._context.database.write(lambda connection: connection.execute(named))
        return [_claim_of(row) for row in rows if row["id"] not in nobodys]


def _claim_of(row: Row) -> Claim:
    row, _ = sanitize_row(runs, row)
    return row_to_claim([row[name] or None if name == "tenant" else row[name] for name in CLAIMED.values()])


def _recorded(connection: Connection, refused: Sequence[Settlement]) -> dict[_End, RunState]:
    """Of settlements that the fence refuses, those that are in the store already: their commit had succeeded although
    its answer was lost."""
    found = connection.execute(
        select(attempts).where(attempts.c.run_id.in_([settlement.fence.run_id for settlement in refused]))
    )
    return {(row.run_id, row.number, row.worker, row.outcome): RunState(row.next_state) for row in found}


def _end_of(settlement: Settlement) -> _End:
    fence = settlement.fence
    return (fence.run_id, fence.attempt, fence.owner, settlement.outcome.value)
