"""Change when waiting runs are due."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta

from sqlalchemy import Connection, select

from actorjobs._model.lifecycle import advance
from actorjobs._model.refusals import NEEDS_JOB
from actorjobs._model.run import BLOCKED_UNTIL, Run, RunState, Transition
from actorjobs._store import states
from actorjobs._store.context import StoreContext, build_events, record_events, writes
from actorjobs._store.dependencies.graph import IS_DECLARED, find_journaled
from actorjobs._store.limits.positions import describe_position_loss, pin, would_lose_position
from actorjobs._store.recovery.retries import Refusals
from actorjobs._store.recovery.rewind import end_timers
from actorjobs._store.schema.bulk import delete_among, update_all, update_runs
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import dependencies
from actorjobs._store.sql.run_types import RunRow
from actorjobs._store.transitions.commands import Commands, ResolveQueue
from actorjobs._store.uniqueness.keys import has_released_key
from actorjobs._store.uniqueness.reacquisition import reacquire_unique_keys
from actorjobs.errors import DuplicateRun, RunStateConflict


class RescheduleStore(Commands):
    """The repository behind `store.reschedules`."""

    @writes
    def reschedule_many(
        self,
        connection: Connection,
        run_ids: Sequence[str],
        run_at: datetime | None,
        by: str | None,
        reason: str | None = None,
        *,
        single: bool = False,
        force: bool = False,
    ) -> Sequence[Run | DuplicateRun | RunStateConflict | None]:
        """Reschedule runs in one transaction. If `run_at` is `None`, they are due now.

        With `single`, a sleeping durable run is woken, and with `force`, a blocked run loses its dependencies.

        Returns:
            For each run, the updated run, the error that prevents it, or `None` if it is
            blocked or no longer waiting.
        """
        if not run_ids:
            return []
        context = self._context
        locked = self._lock_rows(connection, RunRow, run_ids)
        if single:
            _check_named(connection, self._get_named(locked, run_ids), force=force)
        rows = [row for row in locked if row.is_waiting and (single or not row.is_blocked)]
        now = context.now(connection)
        due = now if run_at is None else max(run_at.astimezone(UTC), now)
        rejected: Refusals = {}
        for row in rows:
            if due > row.available_at and would_lose_position(context, row, due, now):
                error = RunStateConflict(describe_position_loss(row, "leave its due time unchanged"))
                rejected[row.id] = NEEDS_JOB.attach(error)
        accepted = [row for row in rows if row.id not in rejected]
        rejected |= _reschedule_locked(context, connection, accepted, due, now, by, reason)
        if single and rejected:
            raise rejected[run_ids[0]]
        moved = [row for row in rows if row.id not in rejected]
        end_timers(connection, [row.id for row in moved], due, wake=single and rows[0].state == RunState.SCHEDULED)
        delete_among(connection, dependencies.c.dependent_id, [row.id for row in moved if row.is_blocked])
        updated = self._reread(connection, moved)
        return [rejected.get(run_id) or updated.get(run_id) for run_id in run_ids]

    @writes
    def move_many(
        self,
        connection: Connection,
        run_ids: Sequence[str],
        resolve_queue: ResolveQueue,
        by: str | None,
        reason: str | None,
    ) -> Mapping[str, Run]:
        """Move waiting runs out of removed queues, without changing their due times, and return them by ID."""
        context = self._context
        waiting = [row for row in self._lock_rows(connection, RunRow, run_ids) if row.is_waiting]
        moved = self._update_queues(connection, waiting, resolve_queue)
        now = context.now(connection)
        pin(context, connection, [row.id for row in moved], now)
        update_all(connection, (row.id for row in moved), **states.moved())
        events: list[Values] = []
        for row in moved:
            description = f"moved out of queue {row.queue}" + (f" ({reason})" if reason else "")
            events += build_events([row], "rescheduled", RunState(row.state), now, description, by)
        record_events(connection, events)
        return self._reread(connection, moved)


def _check_named(connection: Connection, row: RunRow, *, force: bool) -> None:
    """Raise `RunStateConflict` if a run is not waiting, or would start without its dependencies."""
    advance(RunState(row.state), Transition.RESCHEDULE)
    declared = select(dependencies.c.depends_on_id).where(dependencies.c.dependent_id == row.id, IS_DECLARED)
    if row.is_blocked and not force and connection.execute(declared.limit(1)).first() is not None:
        raise RunStateConflict(
            f"Run {row.id} is waiting for other runs, so rescheduling it would start it without them. "
            f"Use `runs explain {row.id}` to list them. To drop its dependencies, pass force=True, or --force."
        )


def _reschedule_locked(
    context: StoreContext,
    connection: Connection,
    rows: Sequence[RunRow],
    due: datetime,
    now: datetime,
    by: str | None,
    reason: str | None,
) -> dict[str, DuplicateRun]:
    """Change the due time of waiting runs, and the expiry that counts from it.

    Returns:
        An error by run ID for each run that was not rescheduled, because another run
            holds its unique key.
    """
    pin(context, connection, [run.id for run in rows], now)
    keyless = [run for run in rows if _needs_unique_key(run, now)]
    journaled = find_journaled(connection, [run.id for run in keyless])
    rejected = reacquire_unique_keys(context, connection, [run for run in keyless if run.id not in journaled])
    by_state: dict[RunState, list[RunRow]] = {}
    for run in rows:
        if run.id not in rejected:
            state = advance(RunState(run.state), Transition.RESCHEDULE)
            by_state.setdefault(state, []).append(run)
    expiry_start = min(due, BLOCKED_UNTIL - timedelta(days=1))  # A later expiry could overflow.
    description = f"due {due.isoformat()}" + (f" ({reason})" if reason else "")
    for state, group in by_state.items():
        update_all(connection, (run.id for run in group), **states.due(due, state))
        record_events(connection, build_events(group, "rescheduled", state, now, description, by))
        expiries: dict[str, Values] = {}
        for run in group:
            if run.expires_at is not None and run.expires_in is not None:
                expiries[run.id] = {"expires_at": expiry_start + timedelta(seconds=run.expires_in)}
        update_runs(connection, expiries)
    return rejected


def _needs_unique_key(run: RunRow, now: datetime) -> bool:
    """Return `True` if a waiting run must acquire its unique key before it is rescheduled."""
    if not run.is_unique or run.is_cancel_requested or has_released_key(run):
        return False
    return run.unique_digest is None or run.is_blocked or run.is_past_expiry(now)
