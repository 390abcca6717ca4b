"""Retry finished runs, by the rules in `recovery/`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from datetime import datetime

from sqlalchemy import Connection

from actorjobs._model.lifecycle import advance
from actorjobs._model.run import Run, RunState, Transition
from actorjobs._store import states
from actorjobs._store.context import StoreContext, build_events, record_events, writes
from actorjobs._store.dependencies.batches import reopen_batches
from actorjobs._store.dependencies.graph import find_dependent, find_journaled
from actorjobs._store.limits.positions import pin
from actorjobs._store.recovery.reopening import block_again, find_future_due_times, reopened_values, restore_dependents
from actorjobs._store.recovery.retries import RetryScope, check_reopening
from actorjobs._store.recovery.rewind import keep_cancellations, reopen_journals, rewind
from actorjobs._store.recovery.takeover import transfer_relations
from actorjobs._store.schema.bulk import update_all, update_runs
from actorjobs._store.schema.columns import Values
from actorjobs._store.sql.run_types import LinkedRun, RunId, RunRow
from actorjobs._store.streams import rewind_stream
from actorjobs._store.transitions.commands import Commands, ResolveQueue
from actorjobs._store.uniqueness.latest import find_unpositioned
from actorjobs._store.uniqueness.reacquisition import reacquire_unique_keys, select_needing_keys
from actorjobs.errors import DuplicateRun, RunStateConflict


class DuplicateChild(DuplicateRun):
    """Other runs hold the unique keys of children that a retry needs."""

    def __init__(self, conflicts: Mapping[str, DuplicateRun]) -> None:
        first = conflicts[min(conflicts)]
        super().__init__(str(first), run_id=first.run_id)
        self.child_ids = set(conflicts)


class RetryStore(Commands):
    """The repository behind `store.retries`."""

    @writes
    def reopen_many(
        self,
        connection: Connection,
        run_ids: Sequence[str],
        reason: str | None,
        by: str | None,
        *,
        children: Sequence[str] = (),
        single: bool = False,
        from_step: str | None = None,
        scope: RetryScope | None = None,
        resolve_queue: ResolveQueue | None = None,
    ) -> Sequence[Run | DuplicateRun | RunStateConflict | None]:
        """Reopen runs in one transaction, and those of `children` whose parents are reopened.

        If another run holds a run's unique key, the run's batch waits for that
        duplicate instead. With `single`, any refusal is raised, and nothing changes.
        `from_step` restarts the first run from that step.

        Returns:
            For each run, the updated run, the error that prevents it, or `None` if it is
            missing or in the wrong state. Then, for each child, the updated run or `None`.

        Raises:
            DuplicateChild: Another run holds the unique key of a child. Nothing has changed.
        """
        context = self._context
        scope = scope or RetryScope()
        locked = self._lock_rows(connection, RunRow, [*run_ids, *children])
        if single:
            advance(RunState(self._get_named(locked, run_ids).state), Transition.REOPEN)
        rows = [row for row in locked if scope.may_reopen(row)]
        selected = set(run_ids)
        errors = check_reopening(context, connection, rows, selected, scope, from_step)
        rows = [row for row in rows if row.id not in errors]
        reopened, rejected = self._reopen_from_the_top(connection, rows, selected, reason, by, scope)
        if conflicts := {run_id: error for run_id, error in rejected.items() if run_id not in selected}:
            raise DuplicateChild(conflicts)
        errors |= rejected
        if single and (refused := [run_id for run_id in run_ids if run_id in errors]):
            raise errors[refused[0]]
        transfer_relations(context, connection, _find_duplicated_members(rows, rejected))
        self._update_queues(connection, reopened, resolve_queue)
        keep_cancellations(connection, reopened)
        if from_step is None:
            reopen_journals(connection, [row.id for row in reopened])
        else:
            removed = rewind(context, connection, run_ids[0], from_step, force=scope.force)
            rewind_stream(context, connection, self._get_named(locked, run_ids), removed)
        updated = self._reread(connection, reopened)
        return [*(errors.get(run_id) or updated.get(run_id) for run_id in run_ids), *map(updated.get, children)]

    def _reopen_from_the_top(
        self,
        connection: Connection,
        rows: Sequence[RunRow],
        selected: Set[str],
        reason: str | None,
        by: str | None,
        scope: RetryScope,
    ) -> tuple[Sequence[RunRow], Mapping[str, DuplicateRun]]:
        """Reopen the selected runs, and then their children. Return the reopened runs and the conflicts."""
        now = self._context.now(connection)
        reopened: list[RunRow] = []
        rejected: dict[str, DuplicateRun] = {}
        level = [row for row in rows if row.id in selected]
        while level:
            rejected |= _reopen_locked(self._context, connection, level, now, reason, by, scope.spared_ids)
            parents = {row.id: row for row in level if row.id not in rejected}
            reopened += parents.values()
            level = [row for row in rows if row.parent in parents and row.id not in selected]
        return reopened, rejected


def _reopen_locked(
    context: StoreContext,
    connection: Connection,
    rows: Sequence[RunRow],
    now: datetime,
    reason: str | None,
    by: str | None,
    spared_ids: Collection[str],
) -> dict[str, DuplicateRun]:
    """Give finished runs all of their attempts again, and restore the dependents that were canceled with them.

    A run that still has dependencies is blocked again.

    Returns:
        An error by run ID for each run that was not reopened, because another run
            holds its unique key.
    """
    blocked_ids = _block_if_dependent(connection, rows, now)
    unpinned_ids = {*blocked_ids, *find_unpositioned(connection, rows, now)}
    pin(context, connection, [run.id for run in rows if run.id not in unpinned_ids], now)

    rejected = reacquire_unique_keys(context, connection, select_needing_keys(connection, rows, blocked_ids))

    reopened = [run for run in rows if run.id not in rejected]
    update_all(connection, (run.id for run in reopened if run.id not in blocked_ids), **reopened_values(now))
    if reopened:
        reopen_batches(connection, reopened)
        # These runs only finish their cancellation. See `keep_cancellations`.
        canceling_ids = find_journaled(connection, [run.id for run in reopened if run.has_failed_while_canceling])
        restore_dependents(connection, [run for run in reopened if run.id not in canceling_ids], now, spared_ids)

    delayed = find_future_due_times(connection, reopened, now)
    update_runs(connection, {run_id: states.redirected(at, RunState.SCHEDULED) for run_id, at in delayed.items()})
    history: list[Values] = []
    for run in reopened:
        state = RunState.SCHEDULED if run.id in delayed or run.id in blocked_ids else RunState.QUEUED
        history += build_events([run], "reopened", state, now, reason, by)
    record_events(connection, history)
    return rejected


def _block_if_dependent(connection: Connection, rows: Sequence[RunId], now: datetime) -> Collection[str]:
    """Reopen the runs that still have dependencies as blocked, and return their IDs."""
    blocked_ids = find_dependent(connection, [run.id for run in rows])
    block_again(connection, blocked_ids, now)
    return blocked_ids


def _find_duplicated_members(
    rows: Sequence[LinkedRun], rejected: Mapping[str, DuplicateRun]
) -> list[tuple[LinkedRun, str]]:
    """Pair each batch member that was not reopened with the ID of the run that holds its unique key."""
    pairs: list[tuple[LinkedRun, str]] = []
    for row in rows:
        if row.id in rejected and row.batch is not None:
            holder_id = rejected[row.id].run_id
            if holder_id not in ("", row.id):  # The ID is empty if the holder is unknown.
                pairs.append((row, holder_id))
    return pairs
