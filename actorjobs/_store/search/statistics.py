"""How many attempts ended when, and how long they took: a row for each minute and each hour, queue and job. How many
runs waited: a row for each minute and queue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Connection, delete, select

from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.records import AttemptStats, BacklogSample
from actorjobs._store.schema.tables import DURATION_BUCKETS, backlog, statistics
from actorjobs._store.sql.rows import sanitize_row

MINUTE, HOUR = 60, 3600
STATISTICS_RETENTION = {MINUTE: timedelta(hours=3), HOUR: timedelta(days=31)}
BACKLOG_KEPT = timedelta(days=1)
_KEY = ("namespace", "span", "at", "queue", "job")
_ORDER = (statistics.c.at, statistics.c.queue, statistics.c.job)
_COUNTS = tuple(column.name for column in statistics.c if column.name not in _KEY)


class Statistics(Repository):
    """`store.statistics`."""

    @writes
    def add(self, connection: Connection, counted: Mapping[tuple[str, str], AttemptStats]) -> None:
        """Add these counts, by queue and job, to the present minute and hour."""
        now = self._context.now(connection)
        rows = [
            {"namespace": self._context.namespace, "span": span, "at": floor(now, span), "queue": queue, "job": job}
            | _columns(counts)
            for span in STATISTICS_RETENTION
            for (queue, job), counts in sorted(counted.items())  # in the same order everywhere: no deadlocks
        ]
        connection.execute(self._context.dialect.upsert_counters(statistics, _COUNTS), rows)

    @reads
    def since(self, connection: Connection, begin: datetime, span: int) -> Sequence[AttemptStats]:
        """The counts of each minute or hour since then, in order."""
        mine = (statistics.c.namespace == self._context.namespace, statistics.c.span == span)
        query = select(statistics).where(*mine, statistics.c.at >= floor(begin, span)).order_by(*_ORDER)
        rows = connection.execute(query).mappings().all()
        return [
            AttemptStats(
                **{name: row[name] for name in ("at", "queue", "job", "succeeded", "failed", "dead_lettered")},
                within=[row[f"within_{number}"] for number in range(len(DURATION_BUCKETS) + 1)],
            )
            for row, _ in (sanitize_row(statistics, row) for row in rows)
        ]

    @writes
    def record_backlog(self, connection: Connection, waiting: Mapping[str, int]) -> datetime:
        """Put on record how many runs are due in each queue, and in all of them under the name "", unless that is known
        for the present minute. Returns the time that the runs of this store go by."""
        now = self._context.now(connection)
        key = {"namespace": self._context.namespace, "at": floor(now, MINUTE)}
        known = {"": sum(waiting.values())} | {queue: number for queue, number in sorted(waiting.items()) if number}
        rows = [key | {"queue": queue, "waiting": number} for queue, number in known.items()]
        connection.execute(self._context.dialect.insert_or_ignore(backlog), rows)
        return now

    @reads
    def waiting(self, connection: Connection, since: datetime) -> Sequence[BacklogSample]:
        """How many runs were due in each queue, once a minute since then, in order. It is kept for a day. Each minute
        on record has the number of all under the name "", and leaves out the queues where none was due."""
        mine = (backlog.c.namespace == self._context.namespace, backlog.c.at >= floor(since, MINUTE))
        query = select(backlog.c.at, backlog.c.queue, backlog.c.waiting).where(*mine)
        rows = connection.execute(query.order_by(backlog.c.at, backlog.c.queue)).mappings().all()
        return [BacklogSample(**row) for row, _ in (sanitize_row(backlog, row) for row in rows)]


def floor(at: datetime, span: int) -> datetime:
    """The beginning of the minute or hour."""
    return datetime.fromtimestamp(at.timestamp() // span * span, UTC)


def bucket_starts(now: datetime, span: int, number: int) -> list[datetime]:
    """When the last `number` spans of so many seconds began, the present one at the end."""
    return [floor(now, span) - timedelta(seconds=span * back) for back in reversed(range(number))]


def quantile(within: Sequence[int], share: float) -> float | None:
    """The step below which this share of the durations lies. None if there are none, or if it lies above the last."""
    wanted, seen = share * sum(within), 0
    for number, step in zip(within, DURATION_BUCKETS, strict=False):
        seen += number
        if seen >= wanted > 0:
            return step
    return None


def purge_statistics(connection: Connection, namespace: str, now: datetime) -> None:
    for span, kept in STATISTICS_RETENTION.items():
        mine = (statistics.c.namespace == namespace, statistics.c.span == span)
        connection.execute(delete(statistics).where(*mine, statistics.c.at < now - kept))
    connection.execute(delete(backlog).where(backlog.c.namespace == namespace, backlog.c.at < now - BACKLOG_KEPT))


def _columns(counts: AttemptStats) -> dict[str, Any]:
    steps = {f"within_{number}": count for number, count in enumerate(counts.within)}
    return {name: getattr(counts, name) for name in ("succeeded", "failed", "dead_lettered")} | steps
