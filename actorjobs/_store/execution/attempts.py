"""Claiming and settling runs, with the attempt number as the fencing token."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, TypeAlias, overload

from sqlalchemy import Connection, literal, or_, select, update
from sqlalchemy.exc import DBAPIError

from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, Fence, Settlement
from actorjobs._model.run import Outcome, RunState
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import StoreContext, fence_conditions, quarantine
from actorjobs._store.execution.extensions import Claimer, SettleHook
from actorjobs._store.execution.fresh_reads import read_claimed
from actorjobs._store.schema.columns import Values, among
from actorjobs._store.schema.connections import LookupConnection, TextConnection
from actorjobs._store.schema.tables import RUNNING_SQL, as_indexed, attempts, runs, workers
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.attempt_rows import CLAIM_COLUMNS, ProgressRow, build_claim
from actorjobs._store.sql.claim_by_id import ClaimById
from actorjobs._store.sql.corruption import sanitize_row
from actorjobs._store.sql.database import RestartTransaction, RowLocked, WriteKind
from actorjobs._store.sql.run_types import RunId, RunStatus
from actorjobs._store.user_transactions import UserTransactions
from actorjobs.errors import StoreUnavailable

ProgressUpdate: TypeAlias = tuple[Fence, Literal["progress", "checkpoint"], str]
"""A fence, the column to update, and the column's new value as JSON text."""

MAX_INDIVIDUAL_CLAIMS = 1000
"""The maximum number of runs to try one by one after a claim fails.

No claim is larger than this.
"""

_NewStates: TypeAlias = dict[tuple[str, int, str], RunState | None]
"""The results of `Dialect.settle`, by run ID, attempt number, and owner."""
_OutcomeKey: TypeAlias = tuple[str, int, str | None, str]
"""The run ID, number, worker, and outcome of an attempt."""


@dataclass(frozen=True)
class _Claimant(RunId):
    claimed_by: str | None


@dataclass(frozen=True)
class _OwnedRun(RunStatus, _Claimant):
    """The state of a run, and the worker of its latest attempt."""


@dataclass(frozen=True)
class _RecordedAttempt(TypedRow):
    run_id: str
    number: int
    worker: str | None
    outcome: str
    next_state: str


_OWNERS = _OwnedRun.select(runs).where(among(runs.c.id))
_RECORDED = _RecordedAttempt.select(attempts)
_WITHOUT_PAYLOAD = [
    literal("null").label(name) if name == "payload" else runs.c[name] for name in CLAIM_COLUMNS.values()
]


class Attempts:
    """The operations that workers perform on runs, available as `store.attempts`."""

    def __init__(
        self,
        context: StoreContext,
        user_transactions: UserTransactions,
        *,
        claimer: Claimer,
        hooks: Sequence[SettleHook],
        result_hook: SettleHook,
    ) -> None:
        self._context = context
        self._user_transactions = user_transactions
        self._claimer = claimer
        self._hooks = [*hooks, result_hook]
        self._result_hook = result_hook
        """The only hook that also applies in a caller's transaction."""

    async def claim_due(self, requests: Sequence[ClaimRequest], owner: str) -> Sequence[ClaimResult]:
        """Claim due runs for `owner`, ordered by priority, due time, and dispatch order.

        Rows that another transaction has locked are skipped. The `Claimer` must handle
        either all of the requests or none of them.
        """
        context = self._context
        await context.encryption.refresh(context.jobs.definitions)  # The executor checks each claim.
        try:
            if self._claimer.handles(requests[0]):
                results = await asyncio.gather(*(self._claimer.claim_due(request, owner) for request in requests))
            else:
                results = await self._claim_unpartitioned(requests, owner)
        except StoreUnavailable:
            raise
        except Exception:
            if not await context.database.write(partial(self._quarantine_unclaimable, requests, owner)):
                raise
            return await self.claim_due(requests, owner)
        if context.cipher.keys is not None:
            return [context.cipher.decrypt_claims(result) for result in results]
        return results

    async def _claim_unpartitioned(self, requests: Sequence[ClaimRequest], owner: str) -> list[ClaimResult]:
        context = self._context
        can_combine = len({request.queue for request in requests if not request.poison_candidates}) == len(requests)
        groups = [requests] if can_combine else [[request] for request in requests]

        def work(connection: TextConnection) -> list[ClaimResult]:
            results: list[ClaimResult] = []
            for group in groups:
                results += context.dialect.claim_due(connection, context.namespace, group, owner)
            return results

        if len(groups) == 1:
            return await context.database.write_statement(work)
        return await context.database.write(work, kind=WriteKind.POLLING)

    def _quarantine_unclaimable(self, requests: Sequence[ClaimRequest], owner: str, connection: Connection) -> int:
        """Quarantine the due runs that make a claim fail, and return their number.

        One corrupt run fails the whole claim, so each run is tried separately.
        """
        now = self._context.now(connection)
        failing: dict[str, str] = {}
        by_id = ClaimById(self._context.dialect.syntax)
        for queue in {request.queue for request in requests}:
            query = select(runs.c.id).where(*self._context.is_waiting_in(queue), runs.c.available_at <= now)
            ordered = query.order_by(runs.c.priority.desc(), runs.c.available_at).limit(MAX_INDIVIDUAL_CLAIMS)
            for run_id in connection.execute(ordered.with_for_update(skip_locked=True)).scalars().all():
                savepoint = connection.begin_nested()
                try:
                    by_id.claim(connection, [run_id], owner, now)
                except DBAPIError as error:
                    if not self._context.database.is_data_error(error):
                        raise  # The run did not cause this error.
                    failing[run_id] = type(error.orig).__name__
                except (TypeError, ValueError, OverflowError) as error:
                    failing[run_id] = type(error).__name__
                finally:
                    savepoint.rollback()
        for run_id, name in failing.items():
            quarantine(connection, run_id, now, f"the run cannot be claimed ({name})")
        return len(failing)

    async def quarantine(self, fence: Fence, reason: str) -> RunState | None:
        """Dead-letter a run whose attempt cannot be recorded.

        Returns:
            The run's new state, or `None` if the attempt no longer owns the run.
        """

        def work(connection: Connection) -> RunState | None:
            if connection.execute(select(runs.c.id).where(*fence_conditions(fence)).with_for_update()).first() is None:
                return None
            quarantine(connection, fence.run_id, self._context.now(connection), reason)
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
        """Record the outcomes of attempts.

        If cancellation was requested, any outcome other than success cancels the run.

        Returns:
            The new state of each run, or `None` if the fencing token is stale. With
            `skip_locked`, a run that another transaction has locked is not waited for,
            and its result is `RowLocked`.
        """
        database = self._context.database
        hooked = [(hook, selected) for hook in self._hooks if (selected := hook.select(settlements))]

        def work(connection: LookupConnection) -> Sequence[RunState | RowLocked | None]:
            return self._write_settlements(connection, settlements, skip_locked)

        def work_with_hooks(connection: Connection) -> Sequence[RunState | RowLocked | None]:
            apply_hooks = partial(_apply_hooks, connection, hooked, skip_locked)
            return self._write_settlements(connection, settlements, skip_locked, apply_hooks)

        try:
            results = await (database.write(work_with_hooks) if hooked else database.write_statement(work))
        except RestartTransaction:
            return await self.settle(settlements, skip_locked=skip_locked)
        for settlement in settlements:
            if not settlement.has_started:
                self._context.dialect.rewind_scans(self._context.namespace, settlement.claim)
        return results

    def _write_settlements(
        self,
        connection: LookupConnection,
        settlements: Sequence[Settlement],
        skip_locked: bool,
        apply_hooks: Callable[[_NewStates], None] | None = None,
    ) -> Sequence[RunState | RowLocked | None]:
        keys = [
            (settlement.claim.run_id, settlement.claim.attempt, settlement.claim.owner) for settlement in settlements
        ]
        # If a group settles the same attempt twice, the first settlement wins.
        first = dict(zip(reversed(keys), reversed(settlements), strict=True))
        settled = self._context.dialect.settle(connection, list(first.values()), skip_locked=skip_locked)
        states = dict(zip(first, settled, strict=True))
        if apply_hooks is not None:
            apply_hooks(states)
        results = [
            states[key] if settlement is first[key] else None for key, settlement in zip(keys, settlements, strict=True)
        ]
        rejected = [settlement for settlement, state in zip(settlements, results, strict=True) if state is None]
        if not rejected:
            return results
        skipped = self._find_locked(connection, [settlement.fence for settlement in rejected]) if skip_locked else {}
        recorded = _find_recorded(connection, rejected)
        return [
            skipped.get(settlement.fence) or recorded.get(_outcome_key(settlement), state)
            for settlement, state in zip(settlements, results, strict=True)
        ]

    def _find_locked(self, connection: LookupConnection, unwritten: Sequence[Fence]) -> dict[Fence, RowLocked]:
        """Find the attempts whose writes were skipped because the row was locked.

        If an attempt still owns its run but was not written, a lock is the only
        possible cause.
        """
        held = self._context.dialect.running_attempts(connection, [fence.run_id for fence in unwritten])
        return {fence: RowLocked() for fence in unwritten if (fence.run_id, fence.attempt, fence.owner) in held}

    async def settle_in(
        self, settlements: Sequence[Settlement], tx: Transaction, reports: Sequence[ProgressUpdate] = ()
    ) -> Sequence[RunState | None]:
        """Settle attempts in the caller's transaction, after storing their last progress reports.

        Returns:
            The new state of each run, or `None` if its fencing token is stale.
        """

        def work(connection: Connection) -> Sequence[RunState | None]:
            for fence, _, text in sorted(reports, key=lambda report: report[0].run_id):
                progress = self._context.cipher.encrypt(fence.job, fence.run_id, text)
                values = {"progress": progress, "progress_at": self._context.dialect.now_in_sql()}
                connection.execute(update(runs).where(*fence_conditions(fence)).values(values))
            states = self._context.dialect.settle(connection, settlements)
            if selected := self._result_hook.select(settlements):
                self._result_hook.apply(connection, selected)
            return states

        return await self._user_transactions.run(tx, work)

    async def save_progress_updates(self, updates: Sequence[ProgressUpdate]) -> Sequence[bool | RowLocked]:
        """Save the progress and checkpoints of several runs.

        Returns:
            One result per update: `True` if it was saved, `False` if the fencing token
            is stale, or `RowLocked` if another transaction has locked the run.
        """
        rows: dict[Fence, ProgressRow] = {}
        # If a column is updated twice, the later update wins.
        for fence, column, text in updates:
            empty = ProgressRow(
                run_id=fence.run_id, attempt=fence.attempt, owner=fence.owner, progress=None, checkpoint=None
            )
            rows.setdefault(fence, empty)[column] = self._context.cipher.encrypt(fence.job, fence.run_id, text)

        def work(connection: LookupConnection) -> list[bool | RowLocked]:
            saved = self._context.dialect.save_progress_updates(connection, list(rows.values()))
            unwritten = [fence for fence in rows if (fence.run_id, fence.attempt, fence.owner) not in saved]
            skipped = self._find_locked(connection, unwritten) if unwritten else {}
            return [
                skipped.get(fence) or (fence.run_id, fence.attempt, fence.owner) in saved for fence, _, _ in updates
            ]

        return await self._context.database.write_statement(work)

    async def record_start(self, claim: Claim) -> bool:
        """Record that the handler is starting. Return `False` if the claim is stale."""
        return await self._update_run(claim.fence, started_attempt=claim.attempt)

    async def set_losses(self, claim: Claim, losses: int) -> bool:
        """Forgive all but `losses` of the lost attempts. Return `False` if the claim is stale."""
        forgiven = claim.forgiven_losses + claim.lost_attempts - losses
        return await self._update_run(claim.fence, lost_attempts=losses, forgiven_losses=forgiven)

    async def _update_run(self, fence: Fence, **values: int) -> bool:
        statement = update(runs).where(*fence_conditions(fence)).values(values)
        return await self._context.database.write(lambda connection: connection.execute(statement).rowcount > 0)

    async def running(self, owner: str) -> Sequence[Claim]:
        """Return the stored claims of a worker's running runs, without payloads."""
        owned = runs.c.claimed_by == owner, as_indexed(RUNNING_SQL)
        query = select(*_WITHOUT_PAYLOAD).where(*owned)
        return await self._context.database.read(
            lambda connection: [_sanitize_claim(row) for row in connection.execute(query).mappings()]
        )

    async def list_owned(self, owner: str) -> dict[str, int]:
        """Return the attempt numbers of a worker's running runs, by run ID."""
        query = select(runs.c.id, runs.c.attempt).where(runs.c.claimed_by == owner, as_indexed(RUNNING_SQL))
        return await self._context.database.read(lambda connection: dict(map(tuple, connection.execute(query))))

    async def find_owned(self, owner: str, claimed: Mapping[str, int]) -> set[str]:
        """Return the runs that a worker still owns, given their attempt numbers by run ID."""
        rows = await self._read_owners(claimed)
        return {row.id for row in rows if row.is_running and row.claimed_by == owner}

    async def states(self, fences: Sequence[Fence]) -> Sequence[RunState | None]:
        """Return the state of each attempt's run, never from before its claim, or `None` if it is missing."""
        latest = dict(sorted((fence.run_id, fence.attempt) for fence in fences))
        states = {row.id: RunState(row.state) for row in await self._read_owners(latest)}
        return [states.get(fence.run_id) for fence in fences]

    async def _read_owners(self, claimed: Mapping[str, int]) -> list[_OwnedRun]:
        return await self._context.database.read(
            lambda connection: read_claimed(connection, _OWNERS, _OwnedRun.read, claimed)
        )

    async def lost(self, limit: int) -> Sequence[Claim]:
        """Return the claims of dead or missing workers, oldest first.

        The claims do not include payloads.
        """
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
        # SQLite allows a value of any type in the column.
        ownerless_ids = [run.id for run in _Claimant.read_all(rows) if not isinstance(run.claimed_by, str)]
        if ownerless_ids:
            # No fence can match a corrupt row without an owner. Assign a placeholder
            # owner, so that the next call returns the run.
            repair = (
                update(runs).where(runs.c.id.in_(ownerless_ids), as_indexed(RUNNING_SQL)).values(claimed_by="unknown")
            )
            await self._context.database.write(lambda connection: connection.execute(repair))
        return [claim for claim in map(_sanitize_claim, rows) if claim.run_id not in ownerless_ids]


def _apply_hooks(
    connection: Connection,
    hooked: Sequence[tuple[SettleHook, Sequence[Settlement]]],
    skip_locked: bool,
    states: _NewStates,
) -> None:
    """Apply each hook to its settlements, and update `states` for the runs that it queues."""
    written_ids: set[str] | None = None  # Set only if some runs may have been skipped.
    if skip_locked and None in states.values():
        written_ids = {run_id for (run_id, _, _), state in states.items() if state is not None}
    for hook, selected in hooked:
        if written_ids is not None:
            selected = [settlement for settlement in selected if settlement.claim.run_id in written_ids]
        if not selected:
            continue
        queued_ids = hook.apply(connection, selected)
        if not queued_ids:
            continue
        for run_id, attempt, owner in states:
            if run_id in queued_ids:
                states[run_id, attempt, owner] = RunState.QUEUED


def _sanitize_claim(row: Values) -> Claim:
    row, _ = sanitize_row(runs, row)
    values: dict[str, Any] = {field: row[column] for field, column in CLAIM_COLUMNS.items()}
    values["tenant"] = row["tenant"] or None
    return build_claim(values)


def _find_recorded(connection: LookupConnection, rejected: Sequence[Settlement]) -> dict[_OutcomeKey, RunState]:
    """Look up recorded outcomes for settlements with a stale fencing token.

    A settlement is already recorded if its commit succeeded but the response was lost.
    """
    ids = [settlement.fence.run_id for settlement in rejected]
    numbers = {settlement.fence.attempt for settlement in rejected}
    query = _RECORDED.where(attempts.c.run_id.in_(ids), attempts.c.number.in_(numbers))
    recorded: dict[_OutcomeKey, RunState] = {}
    for row in _RecordedAttempt.read_all(connection.execute(query).mappings()):
        recorded[row.run_id, row.number, row.worker, row.outcome] = RunState(row.next_state)
    for run in _OwnedRun.read_all(connection.execute(_OWNERS, {"ids": ids}).mappings()):
        if run.is_first_success:
            recorded[run.id, 1, run.claimed_by, Outcome.SUCCEEDED.value] = RunState.SUCCEEDED
    return recorded


def _outcome_key(settlement: Settlement) -> _OutcomeKey:
    fence = settlement.fence
    return (fence.run_id, fence.attempt, fence.owner, settlement.outcome.value)
