"""Store attempt statistics and backlog samples.

Attempt counts and durations have one row per queue and job for each minute and each
hour. Backlog samples have one row per queue and minute.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Connection, select

from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.records import AttemptStats
from actorjobs._store.reports import BacklogSample
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import BUCKET_COLUMNS, DURATION_BUCKETS, OUTCOME_COLUMNS, backlog, statistics
from actorjobs._store.sql.corruption import sanitize_row

MINUTE, HOUR = 60, 3600
STATISTICS_RETENTION = {MINUTE: timedelta(hours=3), HOUR: timedelta(days=31)}
BACKLOG_RETENTION = timedelta(days=1)
_ORDER = (statistics.c.at, statistics.c.queue, statistics.c.job)


class Statistics(Repository):
    """The statistics repository, available as `store.statistics`."""

    @writes
    def add(self, connection: Connection, stats: Mapping[tuple[str, str], AttemptStats]) -> None:
        """Add counts, keyed by queue and job, to the current minute and hour."""
        now = self._context.now(connection)
        rows: list[Values] = []
        for span in STATISTICS_RETENTION:
            period = {"namespace": self._context.namespace, "span": span, "at": floor(now, span)}
            # A consistent order prevents deadlocks between workers.
            for (queue, job), counts in sorted(stats.items()):
                rows.append({**period, "queue": queue, "job": job, **_to_columns(counts)})
        connection.execute(self._context.dialect.upsert_counters(statistics, OUTCOME_COLUMNS + BUCKET_COLUMNS), rows)

    @reads
    def since(self, connection: Connection, begin: datetime, span: int) -> Sequence[AttemptStats]:
        """Return the counts for each minute or hour since `begin`, in order."""
        conditions = (statistics.c.namespace == self._context.namespace, statistics.c.span == span)
        query = select(statistics).where(*conditions, statistics.c.at >= floor(begin, span)).order_by(*_ORDER)
        rows = connection.execute(query).mappings().all()
        return [_row_to_stats(row) for row in rows]

    @writes
    def record_backlog(self, connection: Connection, waiting: Mapping[str, int]) -> datetime:
        """Record the number of due runs per queue, and return the store's time.

        The total is stored under the queue name `""`. Existing samples for the current
        minute are kept.
        """
        now = self._context.now(connection)
        key = {"namespace": self._context.namespace, "at": floor(now, MINUTE)}
        samples = {"": sum(waiting.values())}
        for queue, number in sorted(waiting.items()):
            if number:
                samples[queue] = number
        rows = [key | {"queue": queue, "waiting": number} for queue, number in samples.items()]
        connection.execute(self._context.dialect.insert_or_ignore(backlog), rows)
        return now

    @reads
    def waiting(self, connection: Connection, since: datetime) -> Sequence[BacklogSample]:
        """Return the backlog samples since the given time, in order.

        Samples are kept for a day. Each sampled minute has a total under the queue name
        `""`, and omits queues that had no due runs.
        """
        conditions = (backlog.c.namespace == self._context.namespace, backlog.c.at >= floor(since, MINUTE))
        query = select(backlog.c.at, backlog.c.queue, backlog.c.waiting).where(*conditions)
        rows = connection.execute(query.order_by(backlog.c.at, backlog.c.queue)).mappings().all()
        return [BacklogSample(**sanitize_row(backlog, row)[0]) for row in rows]


def floor(at: datetime, span: int) -> datetime:
    """Round a time down to a multiple of `span` seconds."""
    return datetime.fromtimestamp(at.timestamp() // span * span, UTC)


def bucket_starts(now: datetime, span: int, number: int) -> list[datetime]:
    """Return the starts of the last `number` intervals, ending with the current one."""
    return [floor(now, span) - timedelta(seconds=span * back) for back in reversed(range(number))]


def quantile(within: Sequence[int], fraction: float) -> float | None:
    """Return the upper bound of the duration bucket that contains the quantile.

    Return `None` if there are no samples or the quantile exceeds the last bound.
    """
    threshold = fraction * sum(within)
    seen = 0
    for count, bound in zip(within, DURATION_BUCKETS, strict=False):
        seen += count
        if seen >= threshold > 0:
            return bound
    return None


def _to_columns(counts: AttemptStats) -> dict[str, Any]:
    buckets = {f"within_{number}": count for number, count in enumerate(counts.within)}
    return {name: getattr(counts, name) for name in OUTCOME_COLUMNS} | buckets


def _row_to_stats(stored: Values) -> AttemptStats:
    values, _ = sanitize_row(statistics, stored)
    outcomes = {name: values[name] for name in OUTCOME_COLUMNS}
    within = [values[name] for name in BUCKET_COLUMNS]
    return AttemptStats(at=values["at"], queue=values["queue"], job=values["job"], **outcomes, within=within)
