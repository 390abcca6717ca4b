"""Workers: which of them live, by their leases, and what they serve."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import cache

from sqlalchemy import Connection, TextClause, and_, delete, false, insert, null, or_, select, update

from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.records import WorkerInfo, WorkerMetadata
from actorjobs._store.schema.columns import MICROSECOND
from actorjobs._store.schema.tables import FRESH_SECONDS, RESPONSIVE_SQL, SAME_SCHEDULES_SQL, workers
from actorjobs._store.sql.rows import Row, metadata_to_row, parse_worker_metadata, sanitize_row
from actorjobs._store.sql.syntax import SqlSyntax, statement

_LOCKED = "locked name"
MAX_LEADERS = 3
"""So many workers of a fleet look after what needs to be done once for all. If one dies, the others are there."""
LOCK_COUNTS_FOR = timedelta(minutes=1)
"""A proxy may keep the connection of a dead host open."""

_ALIVE = "id = :owner AND died_at IS NULL"
_ELDERS = f"""(SELECT count(*) FROM (
  SELECT 1 AS one FROM actorjobs_workers me JOIN actorjobs_workers w ON w.namespace = me.namespace
    AND w.started_at <= me.started_at AND (w.started_at < me.started_at OR w.id < me.id)
    AND {SAME_SCHEDULES_SQL}
  WHERE me.id = :owner AND {RESPONSIVE_SQL} AND w.last_heartbeat_at BETWEEN {{now}} - {{fresh}} AND {{now}} + {{fresh}}
  LIMIT {MAX_LEADERS}) rank)"""


@cache
def _beat_sql(words: SqlSyntax, *, binds_time: bool) -> Sequence[TextClause]:
    """The statements of a heartbeat. The last one counts the older workers."""
    now = last_heartbeat_at = words.now
    if binds_time:  # this clock may stand still
        now, last_heartbeat_at = ":now", "CASE WHEN last_heartbeat_at = :now THEN :at ELSE :now END"
    beat = f"UPDATE actorjobs_workers SET last_heartbeat_at = {last_heartbeat_at}, loop_lag = :loop_lag WHERE {_ALIVE}"
    rank = _ELDERS.format(now=now, fresh=words.seconds.format(FRESH_SECONDS))
    if words.returns:
        return [statement(words, f"{beat} RETURNING {rank}")]
    return [statement(words, beat), statement(words, f"SELECT {rank} FROM actorjobs_workers WHERE {_ALIVE}")]


class Workers(Repository):
    """`store.workers`: the leases of worker processes."""

    @writes
    def register(self, connection: Connection, worker: WorkerInfo) -> datetime:
        """Register a lease; the database's time."""
        now = self._context.now(connection)
        connection.execute(
            insert(workers).values(
                id=worker.id,
                namespace=self._context.namespace,
                host=worker.host,
                boot_id=worker.boot_id,
                pid=worker.pid,
                lock_path=worker.lock_path,
                started_at=now,
                last_heartbeat_at=now,
            )
        )
        return now

    async def heartbeat(self, owner: str, *, loop_lag: float = 0.0) -> int | None:
        """Renew the lease and return the number of older active workers, up to `MAX_LEADERS`.

        Returns `None` if this worker has been declared dead. Workers with a stalled event
        loop do not count, nor do workers of another release of the application, because
        each release needs its own watchers.

        A change of `last_heartbeat_at` is how others see that the worker lives. While it cannot beat, its open connection shows
        that: see `without_connection`. So spare connections are closed just before a beat."""
        await self._context.database.close_idle()
        return await self._context.database.write(lambda one: self._beat(one, owner, loop_lag), only="one write")

    def _beat(self, connection: Connection, owner: str, loop_lag: float) -> int | None:
        self._lock_name(connection, owner)
        dialect, values = self._context.dialect, dict[str, object](owner=owner, loop_lag=loop_lag)
        if dialect.binds_time:
            values |= {"now": (at := self._context.clock.now()), "at": at + MICROSECOND}
        results = [connection.execute(one, values) for one in _beat_sql(dialect.syntax, binds_time=dialect.binds_time)]
        return results[-1].scalar()

    def _lock_name(self, connection: Connection, owner: str) -> None:
        if connection.info.get(_LOCKED) != owner and self._context.dialect.lock_name(connection, owner):
            connection.info[_LOCKED] = owner

    @reads
    def without_connection(self, connection: Connection, silent: Sequence[WorkerInfo]) -> Sequence[WorkerInfo]:
        """Those of the workers whose heartbeat has no open connection any more, or was last heard of a minute ago."""
        since = self._context.now(connection) - LOCK_COUNTS_FOR
        return [
            one
            for one in silent
            if one.last_heartbeat_at is None
            or one.last_heartbeat_at < since
            or not self._context.dialect.is_locked(connection, one.id)
        ]

    @writes
    def unregister(self, connection: Connection, owner: str) -> None:
        """Delete the lease."""
        connection.execute(delete(workers).where(workers.c.id == owner))

    @writes
    def set_blocking_run(self, connection: Connection, owner: str, run_id: str) -> None:
        """Note which run is bringing this worker down, so that only this run is counted as lost."""
        connection.execute(update(workers).where(workers.c.id == owner).values(blocking_run_id=run_id))

    @writes
    def update_metadata(self, connection: Connection, owner: str, metadata: WorkerMetadata) -> None:
        """Note what this worker serves, so that others can tell why a run does not start."""
        connection.execute(update(workers).where(workers.c.id == owner).values(metadata_to_row(metadata)))

    @writes
    def declare_dead(self, connection: Connection, seen: Sequence[WorkerInfo]) -> Sequence[str]:
        """Mark these workers as dead, except those that have renewed their lease since; the ids of those marked."""
        unchanged = or_(
            false(),
            *(and_(workers.c.id == one.id, workers.c.last_heartbeat_at == one.last_heartbeat_at) for one in seen),
        )
        dying = and_(workers.c.namespace == self._context.namespace, workers.c.died_at.is_(None), unchanged)
        # A row that is locked is skipped: that worker is just renewing its lease.
        query = select(workers.c.id).where(dying).order_by(workers.c.id).with_for_update(skip_locked=True)
        ids = [row.id for row in connection.execute(query)]
        if ids:
            died_at = self._context.now(connection)
            connection.execute(update(workers).where(workers.c.id.in_(ids)).values(died_at=died_at))
        return ids

    @reads
    def find_metrics_leader(self, connection: Connection) -> str | None:
        """The id of the oldest living worker that reports metrics, or has not said yet what it serves."""
        measures = or_(
            workers.c.metadata.is_(None), self._context.dialect.contains(workers.c.metadata, '"reports_metrics":true')
        )
        living = workers.c.namespace == self._context.namespace, workers.c.died_at.is_(None)
        query = select(workers.c.id).where(*living, measures).order_by(workers.c.started_at, workers.c.id)
        return connection.execute(query.limit(1)).scalar()

    @reads
    def list(
        self, connection: Connection, ids: Sequence[str] | None = None, *, with_metadata: bool = True
    ) -> Sequence[WorkerInfo]:
        """All workers, dead ones too, in the order of their start. With `ids` only these. What they serve has some
        kilobytes for each."""
        mine = workers.c.namespace == self._context.namespace
        columns = [*(workers.c[name] for name in _SAME), workers.c.died_at]
        query = select(*columns, workers.c.metadata if with_metadata else null().label("metadata"))
        query = query.where(mine).order_by(workers.c.started_at, workers.c.id)
        if ids is not None:
            query = query.where(workers.c.id.in_(ids))
        return [_worker_of(row) for row in connection.execute(query).mappings()]


_SAME = ("id", "host", "boot_id", "pid", "lock_path", "started_at", "last_heartbeat_at", "blocking_run_id", "loop_lag")


def _worker_of(row: Row) -> WorkerInfo:
    row, _ = sanitize_row(workers, row)
    return WorkerInfo(
        **{name: row[name] for name in _SAME},
        is_dead=row["died_at"] is not None,
        metadata=parse_worker_metadata(row["metadata"]),
    )
