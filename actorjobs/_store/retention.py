"""Retention: runs expire when their time to start has passed, and are deleted when they are old enough."""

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
from actorjobs._store.context import Repository, StoreContext, delete_named, delete_runs, record_event, writes
from actorjobs._store.limits.overrides import purge_keys
from actorjobs._store.records import PurgeResult, RunSummary
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.schema.tables import (
    ENDED_DIGEST,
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
from actorjobs._store.workflows.graph import is_active_parent
from actorjobs.errors import StorePermissionDenied

DEAD_WORKERS_KEPT = timedelta(days=1)
UNUSED_SCHEDULES_KEPT = timedelta(days=30)
EXPIRED_REASON = "expired before it could start"
LONGEST_KEPT_SECONDS = 100 * 365 * 86400.0

_LIKE = {BatchState.SUCCEEDED: RunState.SUCCEEDED, BatchState.FAILED: RunState.DEAD_LETTERED}
"""Batches are kept for as long as runs in these states."""


@dataclass(frozen=True, slots=True)
class _Progress:
    """How far a purge has come."""

    retention: float | None = None
    """The retention of the runs that it deletes at present; None for runs that have none of their own."""
    since: Mapping[RunState, datetime] = field(default_factory=dict[RunState, datetime])
    """By state, when the last deleted run ended. What ended before is gone, but until the next vacuum PostgreSQL would
    read it in the index again and again."""


class Retention(Repository):
    """`store.retention`."""

    def __init__(self, core: StoreContext) -> None:
        super().__init__(core)
        self._place = _Progress()
        self._may_purge_acts = True
        """False once the database has refused it: the trail is append-only, and its owner purges it."""

    @writes
    def expire(self, connection: Connection, limit: int) -> Sequence[RunSummary]:
        """End waiting runs whose time to start has passed."""
        now = self._context.now(connection)
        overdue = (
            select(*(runs.c[name] for name in SUMMARY_COLUMNS))
            .where(runs.c.namespace == self._context.namespace, text(WAITING_SQL), runs.c.expires_at <= now)
            .order_by(runs.c.id)
            .limit(limit)
            .with_for_update(skip_locked=True)
        )
        index_hint = self._context.dialect.index_hint(overdue, runs, "actorjobs_runs_expiring")
        rows = connection.execute(index_hint).mappings().all()
        ids = [row["id"] for row in rows]
        if ids:
            ended = {"state": RunState.EXPIRED.value, "finished_at": now, "reason": EXPIRED_REASON}
            digest = text(ENDED_DIGEST)
            connection.execute(update(runs).where(runs.c.id.in_(ids)).values(**ended, unique_digest=digest))
            record_event(connection, rows, "expired", RunState.EXPIRED, now)
        return [replace(row_to_summary(row), state=RunState.EXPIRED) for row in rows]

    async def purge(self, keep: Mapping[RunState, float | None], limit: int) -> PurgeResult:
        """Delete up to `limit` runs that ended more than `keep[state]` seconds ago; None keeps them. Batches come
        first, with all their runs. Runs with a `retention` of their own come last, one retention at a time. So each
        call reads only what it deletes.

        Workers that died more than a day ago are deleted too, unless runs are still running under them, and schedules
        that no application has declared for a month."""

        has_old_acts = False

        def work(connection: Connection) -> tuple[int, _Progress]:
            nonlocal has_old_acts
            now, place, since = self._context.now(connection), self._place, dict(self._place.since)
            deleted = 0
            if place == _Progress():
                _purge_workers(connection, self._context.namespace, now)
                _purge_schedules(connection, self._context.namespace, now)
                purge_statistics(connection, self._context.namespace, now)
                purge_operations(connection, self._context.namespace, now)
                has_old_acts = self._may_purge_acts and bool(
                    find_old_audit_entries(connection, self._context.namespace, now - AUDIT_RETENTION)
                )
                purge_keys(connection, self._context.namespace, now)
            if place.retention is None:
                ended = {state: keep.get(like) for state, like in _LIKE.items()}
                until = {state: _before(now, seconds) for state, seconds in ended.items() if seconds is not None}
                deleted = purge_batches(self._context, connection, until, limit)
            kept = keep if place.retention is None else dict.fromkeys(TERMINAL, place.retention)
            for state, seconds in kept.items():
                if seconds is not None and deleted < limit:
                    old = self._old(place.retention, state, since.get(state, EPOCH), _before(now, seconds))
                    rows = connection.execute(old.limit(limit - deleted)).all()
                    delete_runs(connection, [row.id for row in rows])
                    deleted += len(rows)
                    if rows:
                        since[state] = rows[-1].finished_at
            if deleted == limit:
                return deleted, replace(place, since=since)
            return deleted, _Progress(self._next_retention(connection, place.retention))

        deleted, self._place = await self._context.database.write(work)
        has_more = has_old_acts and await self._purge_acts()
        return PurgeResult(deleted=deleted, has_more=has_more or deleted == limit or self._place.retention is not None)

    async def _purge_acts(self) -> bool:
        """True when there may be more. It has a transaction of its own, because it may be refused."""
        core = self._context
        try:
            deleted = await core.database.write(
                lambda connection: purge_audit_entries(
                    connection, core.namespace, core.now(connection) - AUDIT_RETENTION
                )
            )
        except StorePermissionDenied:
            self._may_purge_acts = False
            return False
        return deleted == PURGE_BATCH_SIZE

    def _old(self, retention: float | None, state: RunState, since: datetime, until: datetime) -> Any:
        """The runs with this retention that ended between these times, in the order of their index."""
        # Others may wait for more than this run, and take its result. With NOT EXISTS, PostgreSQL would join the tables
        # by their primary keys, and read all runs.
        awaited = (
            select(dependencies.c.depends_on_id)
            .where(dependencies.c.depends_on_id == runs.c.id)
            .limit(1)
            .scalar_subquery()
        )
        ended = (runs.c.state == state.value, runs.c.finished_at >= since, runs.c.finished_at < until)
        mine = runs.c.retention.is_(None) if retention is None else runs.c.retention == retention
        kept = (runs.c.namespace == self._context.namespace, runs.c.batch.is_(None), mine, awaited.is_(None))
        query = select(runs.c.id, runs.c.finished_at).where(*kept, ~is_active_parent(runs.c.parent), *ended)
        query = query.order_by(runs.c.retention, runs.c.finished_at).with_for_update(skip_locked=True)
        return self._context.dialect.index_hint(query, runs, "actorjobs_runs_ended")

    def _next_retention(self, connection: Connection, retention: float | None) -> float | None:
        """The next longer retention that some runs have of their own."""
        longer = runs.c.retention > (-1.0 if retention is None else retention)
        sane = runs.c.retention <= LONGEST_KEPT_SECONDS  # a damaged row is kept
        ended = (
            runs.c.namespace == self._context.namespace,
            longer,
            sane,
            runs.c.finished_at.is_not(None),
            runs.c.batch.is_(None),
        )
        query = select(runs.c.retention).where(*ended).order_by(runs.c.retention).limit(1)
        return connection.execute(self._context.dialect.index_hint(query, runs, "actorjobs_runs_ended")).scalar()


def _before(now: datetime, seconds: float) -> datetime:
    return now - timedelta(seconds=min(seconds, LONGEST_KEPT_SECONDS))


def _purge_workers(connection: Connection, namespace: str, now: datetime) -> None:
    connection.execute(
        delete(workers).where(
            workers.c.namespace == namespace,
            workers.c.died_at < now - DEAD_WORKERS_KEPT,
            ~exists().where(runs.c.claimed_by == workers.c.id, as_indexed(RUNNING_SQL)),
        )
    )


def _purge_schedules(connection: Connection, namespace: str, now: datetime) -> None:
    """Only the workers of an application that declares a schedule move it on."""
    is_unused = (schedules.c.is_declared, schedules.c.due_at < now - UNUSED_SCHEDULES_KEPT)
    delete_named(connection, schedules, schedules.c.namespace == namespace, *is_unused)
