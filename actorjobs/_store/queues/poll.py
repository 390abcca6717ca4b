"""Build the query that a worker polls with.

The poll is a single statement, identical on all databases except for the fragments in
`SqlSyntax`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from functools import cache

from sqlalchemy import TextClause

from actorjobs._jobs.partition_key import PartitionKey
from actorjobs._jobs.partitions import Partitions
from actorjobs._store.limits.limiter import SECOND, Limiter
from actorjobs._store.schema.tables import HAS_WAITS_SQL, RUNNING_SQL, WAITING_SQL
from actorjobs._store.sql.syntax import SqlSyntax, statement

MAX_POLLED_PARTITIONS = 20
"""The maximum number of partitions per queue that a poll tracks.

Beyond this number, only a claim can determine whether a run may start.
"""
MAX_SCANNED_RUNS = 200
"""The backlog above which MariaDB and MySQL polls stop listing partitions.

These databases read every run on the way to the next partition.
"""
RECENT_CLAIM_SECONDS = 2.0
"""The time after a claim during which a partition's running runs are not counted.

When runs start in quick succession, a slot is free only briefly. Workers of other
queues must keep trying to claim it, so the poll must not report the partition as full.
"""
_IN_ORDER = "/*!80000 queue {0}, state {0}, */ partition_key {0}"
"""The `ORDER BY` columns for reading partitions in index order.

Only MySQL executes the versioned comment. To avoid sorting all runs of the queue, MySQL
needs the columns in that comment, whereas MariaDB needs them left out.
"""
_MORE = "?"
"""A placeholder for unread partitions. It has no limit keys, so it is never full."""


@cache
def build_poll_query(syntax: SqlSyntax, *, binds_time: bool, with_partitions: bool, is_full_scan: bool) -> TextClause:
    """Build a query that returns `(kind, name, text, number, at)` rows.

    The row of kind "now" carries the database time. Finding due runs takes one index
    seek per queue and priority, starting at `:since`. If `:has_all` is 1, the query covers
    all queues instead of only `:queues`.

    Only a full scan reads the index ranges in which a long transaction leaves dead entries.
    Any other scan discovers no queues with partitioned runs, and checks only the runs in
    `:ids` for cancellations.

    `with_partitions` adds the rows that `PartitionSnapshot` needs: the partitions of
    the queues in `:limited`, and the states of the limit keys in `:keys`.
    """
    now = ":now" if binds_time else syntax.now
    priorities = " UNION ALL ".join(f"SELECT {priority} AS priority" for priority in range(10))
    runs = (
        f"FROM actorjobs_runs {syntax.index_hint.format('actorjobs_runs_due')} WHERE namespace = :ns AND queue = q.name"
    )
    is_polled = f"q.namespace = :ns AND (:has_all = 1 OR {syntax.in_list.format(column='q.name', name='queues')})"
    in_order = "/*!80000 queue, state, partition_key, */ priority, available_at"  # See `_IN_ORDER`.
    due = " UNION ALL ".join(
        f"""
  SELECT q.name, (SELECT {syntax.lookup_hint} available_at {runs} AND {waiting} AND partition_key = ''
    AND priority = levels.priority AND available_at >= :since ORDER BY {in_order} LIMIT 1) AS at
  FROM actorjobs_queues q CROSS JOIN ({priorities}) levels WHERE {is_polled}"""
        for waiting in syntax.is_waiting
    )
    sources = {f"partitions{index}": f"{runs} AND {waiting}" for index, waiting in enumerate(syntax.is_waiting)}
    has_partitions = " OR ".join(f"{_last_partition_sql(syntax, source)} > ''" for source in sources.values())
    with_clause = ""
    limited = f"""SELECT 'partition_key', q.name, '{_MORE}', 0, NULL FROM actorjobs_queues q
  WHERE {is_polled} AND {int(is_full_scan)} = 1 AND ({has_partitions})"""
    if with_partitions:
        is_limited = syntax.in_list.format(column="q.name", name="limited")
        with_clause = "WITH RECURSIVE " + ", ".join(
            _partitions_cte(syntax, *item, f"{is_polled} AND {is_limited}") for item in sources.items()
        )
        key_text = syntax.as_text.format("found")
        partitions = (
            f"SELECT 'partition_key', name, {key_text}, 0, NULL FROM {table} WHERE found <> ''" for table in sources
        )
        limited += f""" AND NOT ({is_limited})
UNION ALL {" UNION ALL ".join(partitions)}
UNION ALL SELECT 'working', partition_key, '', count(*), max(claimed_at) FROM actorjobs_runs
  WHERE claimed_by IN (SELECT id FROM actorjobs_workers WHERE namespace = :ns) AND state = 'running'
    AND partition_key <> ''
  GROUP BY partition_key
UNION ALL SELECT 'key', name, state, 0, NULL FROM actorjobs_limit_keys
  WHERE namespace = :ns AND {syntax.in_list.format(column="name", name="keys")}"""
    is_owned = f"claimed_by = :owner AND {RUNNING_SQL}"
    if not is_full_scan:  # The CASE keeps the planner on the primary key.
        is_owned = f"{syntax.in_ids} AND CASE WHEN {is_owned} THEN 1 ELSE 0 END = 1"
    sql = f"""{with_clause}
SELECT 'now' AS kind, '' AS name, '' AS text, 0 AS number, {"NULL" if binds_time else now} AS at
UNION ALL SELECT 'due', d.name, NULL, 0, min(d.at) FROM ({due}) d WHERE d.at IS NOT NULL GROUP BY d.name
UNION ALL {limited}
UNION ALL SELECT CASE WHEN is_paused THEN 'paused' ELSE 'scaled' END, name, reason, concurrency, NULL
  FROM actorjobs_queues WHERE namespace = :ns AND (is_paused OR concurrency IS NOT NULL)
UNION ALL SELECT 'limit', name, rule, 0, NULL FROM actorjobs_limit_settings WHERE namespace = :ns
UNION ALL SELECT 'running', canceled_id, '', is_forced, NULL FROM (
  SELECT DISTINCT CASE WHEN cancel_requested_at IS NULL THEN '' ELSE {syntax.id_text} END AS canceled_id,
    CASE WHEN cancel_forced_at IS NULL THEN 0 ELSE 1 END AS is_forced
  FROM actorjobs_runs WHERE {is_owned}) owned
UNION ALL SELECT 'dead', '', '', 0, NULL FROM actorjobs_workers WHERE id = :owner AND died_at IS NOT NULL
UNION ALL SELECT 'rescue', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_workers
  WHERE namespace = :ns AND id <> :owner AND died_at IS NULL)
UNION ALL SELECT 'schedules', '', '', 0, min(due_at) FROM actorjobs_schedules WHERE namespace = :ns
UNION ALL SELECT 'expiry', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_runs
  WHERE namespace = :ns AND {WAITING_SQL} AND expires_at IS NOT NULL AND expires_at BETWEEN :expiry_since AND {now})
UNION ALL SELECT 'dependencies', '', '', 0, NULL FROM (SELECT 1 AS one) one
  WHERE EXISTS (SELECT 1 FROM actorjobs_dependencies) OR {HAS_WAITS_SQL}
  OR EXISTS (SELECT 1 FROM actorjobs_batches WHERE namespace = :ns AND state IN ('open', 'running'))"""
    return statement(syntax, sql)


def _last_partition_sql(syntax: SqlSyntax, runs: str, offset: int = 0) -> str:
    """Build a scalar subquery for the last partition key of these runs.

    The value is "" or NULL if no run is in a partition. An EXISTS is avoided because
    the planner may turn it into a join that reads all runs.
    """
    # A database that cannot seek would read all unpartitioned runs to apply this filter.
    only_partitioned = "AND partition_key > ''" if syntax.has_correlated_ranges else ""
    return f"""(SELECT {syntax.lookup_hint} partition_key {runs} {only_partitioned}
  ORDER BY {_IN_ORDER.format("DESC")} LIMIT 1 OFFSET {offset})"""


def _partitions_cte(syntax: SqlSyntax, table: str, runs: str, queues: str) -> str:
    """Build a recursive CTE that lists each queue's partitions in descending order."""
    stop_cases = f"WHEN q.number = {MAX_POLLED_PARTITIONS} THEN '{_MORE}'"
    if not syntax.has_correlated_ranges:
        first = f"""(SELECT {syntax.lookup_hint} partition_key {runs} AND partition_key > ''
      ORDER BY {_IN_ORDER.format("")} LIMIT 1)"""
        stop_cases += f""" WHEN q.number = 1 AND {_last_partition_sql(syntax, runs, MAX_SCANNED_RUNS)} > ''
    THEN CASE WHEN q.found = {first} THEN '' ELSE '{_MORE}' END"""
    return f"""{table} (name, found, number) AS (
  SELECT q.name, coalesce({_last_partition_sql(syntax, runs)}, ''), 1 FROM actorjobs_queues q WHERE {queues}
  UNION ALL SELECT q.name, CASE {stop_cases}
    ELSE {_last_partition_sql(syntax, f"{runs} AND partition_key < q.found")} END, q.number + 1
  FROM {table} q WHERE q.found NOT IN ('', '{_MORE}'))"""


class PartitionSnapshot:
    """The partitions and limiter states that a poll read without locks.

    The snapshot only indicates when a claim is worth trying. The claim itself enforces
    the limits.
    """

    def __init__(self) -> None:
        self.partitions: defaultdict[str, list[str]] = defaultdict(list)
        """The partitions that contain waiting runs, by queue."""
        self.running: Counter[str] = Counter()
        """The number of running runs, by limit key."""
        self.states: dict[str, str | None] = {}

    @property
    def keys(self) -> set[str]:
        return {
            key
            for partitions in self.partitions.values()
            for partition_key in partitions
            for key in PartitionKey.parse(partition_key).limit_keys
        }

    def available_in(self, limits: Partitions, now: int) -> dict[str, float]:
        """Return the seconds until any partition can start a run, by queue.

        A queue is omitted if each of its partitions is paused or must wait for a
        running run to finish. `now` is in microseconds since the epoch.
        """
        seconds = dict.fromkeys(self.keys, 0.0)
        for key in seconds:
            if (rule := limits.rule(key)) is not None:
                at = Limiter.load(rule, self.states.get(key), self.running[key], now).available_at
                seconds[key] = math.inf if at is None else (at - now) / SECOND
        delays = {
            queue: min(
                max((seconds[key] for key in PartitionKey.parse(partition_key).limit_keys), default=0.0)
                for partition_key in partitions
            )
            for queue, partitions in self.partitions.items()
        }
        return {queue: at for queue, at in delays.items() if at < math.inf}
