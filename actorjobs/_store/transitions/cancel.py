"""Cancel runs, or ask their attempts to stop."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime

from sqlalchemy import Connection, func, literal

from actorjobs._model.lifecycle import CANCELABLE
from actorjobs._model.run import Run, RunState
from actorjobs._store import states
from actorjobs._store.context import StoreContext, build_events, record_events, sanitize_text, writes
from actorjobs._store.dependencies.graph import find_blocked_runs, find_journaled
from actorjobs._store.durable.children import Abandonment, abandon, abandon_awaited, find_causes
from actorjobs._store.durable.wakeups import wake
from actorjobs._store.limits.positions import pin
from actorjobs._store.records import RunSummary
from actorjobs._store.recovery.reopening import reopened_values
from actorjobs._store.recovery.rewind import find_compensable, reopen_journals
from actorjobs._store.recovery.sources import Origin, decide_sources
from actorjobs._store.schema.bulk import update_all, update_runs
from actorjobs._store.schema.columns import UtcDateTime
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.run_rows import row_to_summary
from actorjobs._store.sql.run_types import LockedRun, RunId
from actorjobs._store.transitions.commands import Commands, ResolveQueue
from actorjobs._store.transitions.unblock import Cause, finish_blocked


class CancelStore(Commands):
    """The repository behind `store.cancellations`."""

    @writes
    def cancel_many(
        self,
        connection: Connection,
        run_ids: Sequence[str],
        reason: str | None,
        by: str | None,
        *,
        force: bool = False,
        single: bool = False,
        canceled_with: str | None = None,
        with_parent: bool = False,
        handler_id: str | None = None,
        resolve_queue: ResolveQueue | None = None,
    ) -> Mapping[str, Run | RunSummary]:
        """Cancel runs in one transaction. `single` means that the caller has named the run.

        A chain link that is only asked to stop may still succeed, so its later links are canceled
        now. So are those of a named link. Otherwise, they follow shortly, and a filter that
        matches them can still count them. For `canceled_with`, `with_parent`, and `handler_id`,
        see `Origin`.

        Returns:
            The changed runs by ID, with those links. Unless `single` is set, those that have
                finished are only summarized. A run is omitted if it is missing, superseded, already
                being canceled, or finished without being a dead letter.
        """
        context = self._context
        rows = self._lock_rows(connection, LockedRun, run_ids)
        now = context.now(connection)
        # A superseded run is left to its successor. If that was deleted, the run may still be dismissed by ID.
        successor_ids = {row.replayed_as for row in rows if row.replayed_as}
        if single:
            successor_ids = set(context.fetch_by_id(connection, RunId, successor_ids))
        rows = [row for row in rows if row.replayed_as not in successor_ids]
        affected = [row for row in rows if row.state in CANCELABLE or row.state == RunState.CANCELED]
        sources = decide_sources(context, connection, affected, Origin(canceled_with, with_parent, handler_id))
        if not force and (resumed_ids := _resume_to_compensate(context, connection, rows, now, reason, by)):
            self._update_queues(connection, [row for row in rows if row.id in resumed_ids], resolve_queue)
            rows = self._lock_rows(connection, LockedRun, [row.id for row in rows])
        changed = cancel_locked(connection, rows, now, reason, by, force=force)
        outdated = (row for row in rows if row.id in sources and row.canceled_with != sources[row.id])
        update_runs(connection, {row.id: {"canceled_with": sources[row.id]} for row in outdated})
        results: dict[str, Run | RunSummary] = {row.id: row_to_summary(row) for row in changed}
        detailed = [row for row in changed if single or not row.is_finished]
        results.update(self._reread(connection, detailed))
        later_links = _cancel_later_links(connection, [row.id for row in detailed if row.is_intermediate], now)
        results.update((link.run_id, link) for link in later_links)
        return results

    @writes
    def abandon_children(self, connection: Connection, run_ids: Sequence[str]) -> None:
        """Abandon the children that these runs were waiting for when they were canceled by force.

        This is a separate transaction, because locking a child after its parent could deadlock.
        """
        abandon_awaited(self._context, connection, run_ids)


def _cancel_later_links(connection: Connection, run_ids: Sequence[str], now: datetime) -> Sequence[RunSummary]:
    causes = {
        run_id: Cause(f"it waited for {dependency_id}, which was canceled", canceled_with=dependency_id)
        for run_id, dependency_id in find_blocked_runs(connection, run_ids).items()
    }
    return finish_blocked(connection, causes, RunState.CANCELED, now)


def cancel_locked(
    connection: Connection,
    rows: Collection[LockedRun],
    now: datetime,
    reason: str | None,
    by: str | None,
    *,
    force: bool = False,
) -> list[LockedRun]:
    """Cancel waiting runs, and request cancellation of the runs that have started.

    A waiting run with a journal is woken so that it can compensate, unless `force` is set.
    A dead letter is canceled immediately, so call `_resume_to_compensate` first.

    Returns:
        The rows that were affected, with their new `state`.
    """
    waiting = [run for run in rows if run.is_waiting]
    suspended_ids: set[str] = set()
    if not force:
        suspended_ids = find_journaled(connection, [run.id for run in waiting])

    finished = [run for run in waiting if run.id not in suspended_ids]
    finished += [run for run in rows if run.is_dead_letter]

    started = [run for run in rows if run.is_running or run.id in suspended_ids]
    if force:
        requested = [run for run in started if run.cancel_forced_at is None]
    else:
        requested = [run for run in started if not run.is_cancel_requested]

    if finished:
        ended = states.ended(RunState.CANCELED, now)
        update_all(connection, (run.id for run in finished), **ended, reason=sanitize_text(reason))
        record_events(connection, build_events(finished, "canceled", RunState.CANCELED, now, reason, by))
    if requested:
        # Keep the first time, because `restore_dependents` skips the runs that were canceled before it.
        requested_at = func.coalesce(runs.c.cancel_requested_at, literal(now, UtcDateTime()))
        values = {"cancel_requested_at": requested_at, "cancel_forced_at": now if force else None}
        # A later dispatch must not join a run that is being canceled.
        update_all(
            connection, (run.id for run in requested), **values, reason=sanitize_text(reason), unique_digest=None
        )
        wake(connection, requested, now)
    for state in {run.state for run in requested}:
        group = [run for run in requested if run.state == state]
        record_events(connection, build_events(group, "cancel_requested", RunState(state), now, reason, by))
    canceled = [replace(run, state=RunState.CANCELED.value) for run in finished]
    return canceled + requested


def _resume_to_compensate(
    context: StoreContext,
    connection: Connection,
    rows: Sequence[LockedRun],
    now: datetime,
    reason: str | None,
    by: str | None,
) -> list[str]:
    """Requeue the dead letters that must compensate before they are canceled, and return their IDs.

    Unlike a retry, this leaves their batches and dependents alone.
    """
    # A successor may have relied on the run's steps.
    dead_letters = {run.id: run for run in rows if run.is_dead_letter and run.replayed_as is None}
    run_ids, reopened_ids = find_compensable(connection, dead_letters)
    if not run_ids:
        return []
    # The children that made the runs fail are awaited again, and the cancellation ends those waits.
    abandon(connection, (run.id for run in find_causes(context, connection, run_ids)), Abandonment.CANCELLATION)
    pin(context, connection, run_ids, now)
    update_all(connection, run_ids, **reopened_values(now))
    reopen_journals(connection, sorted(reopened_ids))
    resumed = [run for run in dead_letters.values() if run.id in run_ids]
    record_events(connection, build_events(resumed, "reopened", RunState.QUEUED, now, reason, by))
    return [run.id for run in resumed]
