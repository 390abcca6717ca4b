"""Workers: which of them live, by their leases, and what they serve."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from sqlalchemy import Connection, and_, case, delete, false, insert, literal, or_, select, update

from actorjobs.stores.columns import MICROSECOND, UtcDateTime
from actorjobs.stores.core import Duty, reads, writes
from actorjobs.stores.rows import Row, readable, serves_of, serves_text
from actorjobs.stores.schema import workers
from actorjobs.stores.values import Serves, WorkerInfo

_LOCKED = "locked name"
FRESH = timedelta(seconds=10)
"""A heartbeat is sent every five seconds."""
MOST_LAG_SECONDS = 2.0
WATCHERS = 3
"""So many workers of a fleet look after what needs to be done once for all. If one dies, the others are there."""
LOCK_COUNTS_FOR = timedelta(minutes=1)
"""A proxy may keep the connection of a dead host open."""


class Workers(Duty):
    """`store.workers`: the leases of worker processes."""

    @writes
    def join(self, connection: Connection, worker: WorkerInfo) -> datetime:
        """Register a lease; the database's time."""
        now = self._core.now(connection)
        connection.execute(
            insert(workers).values(
                id=worker.id,
                namespace=self._core.namespace,
                host=worker.host,
                boot_id=worker.boot_id,
                pid=worker.pid,
                lock_path=worker.lock_path,
                started_at=now,
                beat_at=now,
            )
        )
        return now

    async def beat(self, owner: str, *, loop_lag: float = 0.0) -> datetime | None:
        """Renew the lease; the database's time, or None when the worker has been declared dead.

        Each beat writes another `beat_at`, even when the database's clock was set back. A change of `beat_at` is how
        others see that the worker lives. While it cannot beat, its open connection shows that: see
        `without_connection`."""
        return await self._core.database.write(lambda one: self._beat(one, owner, loop_lag), only="one write")

    def _beat(self, connection: Connection, owner: str, loop_lag: float) -> datetime | None:
        self._lock_name(connection, owner)
        now = self._core.now(connection)
        beat_at = case(
            (workers.c.beat_at == now, literal(now + MICROSECOND, UtcDateTime())), else_=literal(now, UtcDateTime())
        )
        alive = update(workers).where(workers.c.id == owner, workers.c.died_at.is_(None))
        beat = alive.values(beat_at=beat_at, loop_lag=loop_lag)
        return now if connection.execute(beat).rowcount == 1 else None

    @reads
    def elders(self, connection: Connection, owner: str, now: datetime) -> int:
        """How many living workers have started before this one, at the database's time. It counts up to `WATCHERS`, and
        leaves out those whose event loop stands still."""
        started_at = select(workers.c.started_at).where(workers.c.id == owner).scalar_subquery()
        is_older = or_(
            workers.c.started_at < started_at, and_(workers.c.started_at == started_at, workers.c.id < owner)
        )
        is_living = and_(workers.c.died_at.is_(None), workers.c.beat_at.between(now - FRESH, now + FRESH))
        answers, mine = workers.c.loop_lag < MOST_LAG_SECONDS, workers.c.namespace == self._core.namespace
        query = select(workers.c.id).where(mine, is_living, answers, is_older)
        return len(connection.execute(query.limit(WATCHERS)).all())

    def _lock_name(self, connection: Connection, owner: str) -> None:
        if connection.info.get(_LOCKED) != owner and self._core.dialect.lock_name(connection, owner):
            connection.info[_LOCKED] = owner

    @reads
    def without_connection(self, connection: Connection, silent: Sequence[WorkerInfo]) -> Sequence[WorkerInfo]:
        """Those of the workers whose heartbeat has no open connection any more, or was last heard of a minute ago."""
        since = self._core.now(connection) - LOCK_COUNTS_FOR
        return [
            one
            for one in silent
            if one.beat_at is None or one.beat_at < since or not self._core.dialect.is_locked(connection, one.id)
        ]

    @writes
    def leave(self, connection: Connection, owner: str) -> None:
        """Delete the lease."""
        connection.execute(delete(workers).where(workers.c.id == owner))

    @writes
    def blame(self, connection: Connection, owner: str, run_id: str) -> None:
        """Note which run is bringing this worker down, so that only this run is counted as lost."""
        connection.execute(update(workers).where(workers.c.id == owner).values(blamed=run_id))

    @writes
    def serve(self, connection: Connection, owner: str, serves: Serves) -> None:
        """Note what this worker serves, so that others can tell why a run does not start."""
        connection.execute(update(workers).where(workers.c.id == owner).values(serves=serves_text(serves)))

    @writes
    def declare_dead(self, connection: Connection, seen: Sequence[WorkerInfo]) -> Sequence[str]:
        """Mark these workers as dead, except those that have renewed their lease since; the ids of those marked."""
        unchanged = or_(false(), *(and_(workers.c.id == one.id, workers.c.beat_at == one.beat_at) for one in seen))
        dying = and_(workers.c.namespace == self._core.namespace, workers.c.died_at.is_(None), unchanged)
        # A row that is locked is skipped: that worker is just renewing its lease.
        query = select(workers.c.id).where(dying).order_by(workers.c.id).with_for_update(skip_locked=True)
        ids = [row.id for row in connection.execute(query)]
        if ids:
            died_at = self._core.now(connection)
            connection.execute(update(workers).where(workers.c.id.in_(ids)).values(died_at=died_at))
        return ids

    @reads
    def list(self, connection: Connection, ids: Sequence[str] | None = None) -> Sequence[WorkerInfo]:
        """All workers, dead ones too, in the order of their start. With `ids` only these."""
        mine = workers.c.namespace == self._core.namespace
        query = select(workers).where(mine).order_by(workers.c.started_at, workers.c.id)
        if ids is not None:
            query = query.where(workers.c.id.in_(ids))
        return [_worker_of(row) for row in connection.execute(query).mappings()]


_SAME = ("id", "host", "boot_id", "pid", "lock_path", "started_at", "beat_at", "blamed", "loop_lag")


def _worker_of(row: Row) -> WorkerInfo:
    row, _ = readable(workers, row)
    return WorkerInfo(
        **{name: row[name] for name in _SAME}, is_dead=row["died_at"] is not None, serves=serves_of(row["serves"])
    )
