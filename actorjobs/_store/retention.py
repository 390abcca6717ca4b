"""Expire runs that missed their start deadline, and purge old data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import Connection, delete, exists, select, text, update

from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BatchState, RunState
from actorjobs._store.admin.audit import AUDIT_RETENTION, PURGE_BATCH_SIZE, find_old_audit_entries, purge_audit_entries
from actorjobs._store.admin.bulk_operations import purge_operations
from actorjobs._store.context import (
    Repository,
    StoreContext,
    delete_named,
    delete_runs,
    finished_digest,
    record_event,
    writes,
)
from actorjobs._store.limits.overrides import purge_keys
from actorjobs._store.limits.positions import is_holding
from actorjobs._store.records import PurgeResult, RunSummary
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.schema.tables import (
    RUNNING_SQL,
    WAITING_SQL,
    as_indexed,
    dependencies,
    runs,
    schedules,
    workers,
)
from actorjobs._store.search.statistics import purge_statistics
from actorjobs._store.sql.rows import SUMMARY_COLUMNS, row_to_summary
from actorjobs._store.workflows.batches import purge_batches
from actorjobs._store.workflows.graph import is_needed
from actorjobs._store.workflows.inbox import purge_messages
from actorjobs._store.workflows.uniqueness import reinstate_superseded, reopen_superseded
from actorjobs.errors import StorePermissionDenied

DEAD_WORKER_RETENTION = timedelta(days=1)
UNUSED_SCHEDULE_RETENTION = timedelta(days=30)
EXPIRED_REASON = "expired before it could start"
MAX_RETENTION_SECONDS = 100 * 365 * 86400.0

_RUN_STATE_FOR_BATCH = {BatchState.SUCCEEDED: RunState.SUCCEEDED, BatchState.FAILED: RunState.DEAD_LETTERED}
"""The run state whose retention period applies to each batch state."""


@dataclass(frozen=True, slots=True)
class _Progress:
    """The position of a purge that spans several calls."""

    retention: float | None = None
    """The `retention` value of the runs being purged, or `None` if they have none."""
    since: Mapping[RunState, datetime] = field(default_factory=dict[RunState, datetime])
    """The finish time of the last deleted run, by state.

    The next call resumes from here. Earlier runs are gone, but PostgreSQL would keep
    rereading their index entries until the next vacuum.
    """


class Retention(Repository):
    """The repository behind `store.retention`."""

    def __init__(self, context: StoreContext) -> None:
        super().__init__(context)
        self._progress = _Progress()
        self._can_purge_audit_log = True
        """Whether this process may delete audit entries.

        Set to `False` once the database denies the privilege. The audit log is then
        append-only, and its owner is responsible for purging it.
        """

    @writes
    def expire(self, connection: Connection, limit: int) -> Sequence[RunSummary]:
        """Expire up to `limit` waiting runs whose start deadline has passed."""
        now = self._context.now(connection)
        overdue = (
            select(*(runs.c[name] for name in SUMMARY_COLUMNS), runs.c.namespace, runs.c.unique_digest)
            .where(runs.c.namespace == self._context.namespace, text(WAITING_SQL), runs.c.expires_at <= now)
            .order_by(runs.c.id)
            .limit(limit)
            .with_for_update(skip_locked=True)
        )
        query = self._context.dialect.index_hint(overdue, runs, "actorjobs_runs_expiring")
        rows = reinstate_superseded(connection, connection.execute(query).mappings().all())
        rows = reopen_superseded(connection, rows, now)
        ids = [row["id"] for row in rows]
        if ids:
            values = {"state": RunState.EXPIRED.value, "finished_at": now, "reason": EXPIRED_REASON}
            digest = finished_digest(connection)
            connection.execute(update(runs).where(runs.c.id.in_(ids)).values(**values, unique_digest=digest))
            record_event(connection, rows, "expired", RunState.EXPIRED, now)
        return [replace(row_to_summary(row), state=RunState.EXPIRED) for row in rows]

    async def purge(self, keep: Mapping[RunState, float | None], limit: int) -> PurgeResult:
        """Delete up to `limit` runs that finished more than `keep[state]` seconds ago.

        A retention of `None` keeps runs forever. Batches are purged first, with all
        their runs. Runs that have their own `retention` are purged last, one retention
        value at a time, so that each call reads only the rows that it deletes.

        Each purge also deletes workers that died more than a day ago and own no running
        runs, and schedules that no application has declared for 30 days.
        """
        has_old_audit_entries = False

        def work(connection: Connection) -> tuple[int, _Progress]:
            nonlocal has_old_audit_entries
            now = self._context.now(connection)
            progress = self._progress
            since = dict(self._progress.since)
            deleted = 0
            if progress == _Progress():
                _purge_workers(connection, self._context.namespace, now)
                _purge_schedules(connection, self._context.namespace, now)
                purge_statistics(connection, self._context.namespace, now)
                purge_operations(connection, self._context.namespace, now)
                has_old_audit_entries = self._can_purge_audit_log and bool(
                    find_old_audit_entries(connection, self._context.namespace, now - AUDIT_RETENTION)
                )
                purge_keys(connection, self._context.namespace, now)
                purge_messages(connection, self._context.namespace, now)
            if progress.retention is None:
                batch_retention = {state: keep.get(run_state) for state, run_state in _RUN_STATE_FOR_BATCH.items()}
                cutoffs = {
                    state: _cutoff(now, seconds) for state, seconds in batch_retention.items() if seconds is not None
                }
                deleted = purge_batches(self._context, connection, cutoffs, limit)
            run_retention = keep if progress.retention is None else dict.fromkeys(TERMINAL, progress.retention)
            for state, seconds in run_retention.items():
                if seconds is not None and deleted < limit:
                    query = self._select_old_runs(
                        progress.retention, state, since.get(state, EPOCH), _cutoff(now, seconds)
                    )
                    rows = connection.execute(query.limit(limit - deleted)).all()
                    delete_runs(connection, [row.id for row in rows])
                    deleted += len(rows)
                    if rows:
                        since[state] = rows[-1].finished_at
            if deleted == limit:
                return deleted, replace(progress, since=since)
            return deleted, _Progress(self._next_retention(connection, progress.retention))

        deleted, self._progress = await self._context.database.write(work)
        has_more = has_old_audit_entries and await self._purge_audit_log()
        return PurgeResult(
            deleted=deleted, has_more=has_more or deleted == limit or self._progress.retention is not None
        )

    async def _purge_audit_log(self) -> bool:
        """Delete old audit entries and return `True` if more may remain.

        This uses a separate transaction because the database may deny the privilege.
        """
        context = self._context
        try:
            deleted = await context.database.write(
                lambda connection: purge_audit_entries(
                    connection, context.namespace, context.now(connection) - AUDIT_RETENTION
                )
            )
        except StorePermissionDenied:
            self._can_purge_audit_log = False
            return False
        return deleted == PURGE_BATCH_SIZE

    def _select_old_runs(self, retention: float | None, state: RunState, since: datetime, until: datetime) -> Any:
        """Select the runs with this retention that finished in a time range.

        The runs are locked and returned in index order.
        """
        # Only an operator may give up on a failed run that has dependents or holds a key.
        # With NOT EXISTS, PostgreSQL would join the tables and read all runs.
        awaited = (
            select(dependencies.c.depends_on_id)
            .where(dependencies.c.depends_on_id == runs.c.id)
            .limit(1)
            .scalar_subquery()
        )
        in_range = (runs.c.state == state.value, runs.c.finished_at >= since, runs.c.finished_at < until)
        has_retention = runs.c.retention.is_(None) if retention is None else runs.c.retention == retention
        conditions = (
            runs.c.namespace == self._context.namespace,
            runs.c.batch.is_(None),
            has_retention,
            awaited.is_(None),
            ~is_holding(),
        )
        query = select(runs.c.id, runs.c.finished_at).where(*conditions, *in_range)
        query = query.where(~is_needed())
        query = query.order_by(runs.c.retention, runs.c.finished_at).with_for_update(skip_locked=True)
        return self._context.dialect.index_hint(query, runs, "actorjobs_runs_ended")

    def _next_retention(self, connection: Connection, retention: float | None) -> float | None:
        """Return the next longer per-run retention in use, if any."""
        is_longer = runs.c.retention > (-1.0 if retention is None else retention)
        is_valid = runs.c.retention <= MAX_RETENTION_SECONDS  # A larger value is corrupt, so the row is kept.
        conditions = (
            runs.c.namespace == self._context.namespace,
            is_longer,
            is_valid,
            runs.c.finished_at.is_not(None),
            runs.c.batch.is_(None),
        )
        query = select(runs.c.retention).where(*conditions).order_by(runs.c.retention).limit(1)
        return connection.execute(self._context.dialect.index_hint(query, runs, "actorjobs_runs_ended")).scalar()


def _cutoff(now: datetime, seconds: float) -> datetime:
    return now - timedelta(seconds=min(seconds, MAX_RETENTION_SECONDS))


def _purge_workers(connection: Connection, namespace: str, now: datetime) -> None:
    connection.execute(
        delete(workers).where(
            workers.c.namespace == namespace,
            workers.c.died_at < now - DEAD_WORKER_RETENTION,
            ~exists().where(runs.c.claimed_by == workers.c.id, as_indexed(RUNNING_SQL)),
        )
    )


def _purge_schedules(connection: Connection, namespace: str, now: datetime) -> None:
    """Delete declared schedules that are long overdue.

    A declared schedule is advanced only by workers that declare it, so a long-overdue
    schedule is no longer in any application's code.
    """
    is_unused = (schedules.c.is_declared, schedules.c.due_at < now - UNUSED_SCHEDULE_RETENTION)
    delete_named(connection, schedules, schedules.c.namespace == namespace, *is_unused)
