"""Build the query that a worker polls with.

The poll is a single statement, identical on all databases except for the fragments in
`SqlSyntax`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple

from sqlalchemy import TextClause

from actorjobs._jobs.limits.partition_key import PartitionKey, collect_limit_keys
from actorjobs._jobs.limits.partitions import Partitions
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


class PollRow(NamedTuple):
    """A row of the poll query. Its `kind` determines the meaning of the other columns.

    - "now": `at` is the database's time, unless the time is a parameter.
    - "due": the queue `name` has an unpartitioned run that is due `at`.
    - "partition_key": the queue `name` has waiting runs in the partition `text`.
    - "working": the partition `name` has `number` running runs, last claimed `at`.
    - "key": the limit key `name` has the state `text`.
    - "paused" and "scaled": the queue `name` has the reason `text` and the concurrency `number`.
    - "limit": an operator has overridden the limit `name` with the rule `text`.
    - "running": the worker has running runs. If `name` is not empty, it is the ID of a run to
      cancel, and `number` is 1 if the cancellation is forced.
    - "dead": the worker has been declared dead.
    - Any other kind names a sweep that may have work. For "schedules", that work is due `at`.
    """

    kind: str
    name: str
    text: str | None
    number: int | None
    at: datetime | None

    @classmethod
    def read(cls, syntax: SqlSyntax, row: Any) -> PollRow:
        kind, name, text, number, at = row
        return cls(kind, name, text, number, None if at is None else syntax.to_datetime(at))


@cache
def build_poll_query(syntax: SqlSyntax, *, binds_time: bool, with_partitions: bool, is_full_scan: bool) -> TextClause:
    """Build the query for `PollRow`.

    Finding due runs takes one index seek per queue and priority, starting at `:since`. If
    `:has_all` is 1, the query covers all queues instead of only `:queues`.

    Only a full scan reads the index ranges in which a long transaction leaves dead entries.
    Any other scan discovers no queues with partitioned runs, and checks only the runs in
    `:ids` for cancellations.

    `with_partitions` adds the rows that `PartitionSnapshot` needs: the partitions of
    the queues in `:limited`, and the states of the limit keys in `:keys`.
    """
    now = ":now" if binds_time else syntax.now
    with_clause = ""
    partition_rows = _select_partitioned_queues(syntax, is_full_scan=is_full_scan)
    if with_partitions:
        with_clause = "WITH RECURSIVE " + ", ".join(_build_partitions_ctes(syntax))
        partition_rows += f" AND NOT ({_is_limited_sql(syntax)}) UNION ALL {_select_snapshot(syntax)}"
    is_owned = f"claimed_by = :owner AND {RUNNING_SQL}"
    if not is_full_scan:  # The CASE keeps the planner on the primary key.
        is_owned = f"{syntax.in_ids} AND CASE WHEN {is_owned} THEN 1 ELSE 0 END = 1"
    sql = f"""{with_clause}
SELECT 'now' AS kind, '' AS name, '' AS text, 0 AS number, {"NULL" if binds_time else now} AS at
UNION ALL SELECT 'due', d.name, NULL, 0, min(d.at) FROM ({_select_due_times(syntax)}) d
  WHERE d.at IS NOT NULL GROUP BY d.name
UNION ALL {partition_rows}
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


def _is_polled_sql(syntax: SqlSyntax) -> str:
    """Build the condition that the poll covers the queue `q`."""
    is_requested = syntax.in_list.format(column="q.name", name="queues")
    return f"q.namespace = :ns AND (:has_all = 1 OR {is_requested})"


def _is_limited_sql(syntax: SqlSyntax) -> str:
    """Build the condition that the poll lists the partitions of the queue `q`."""
    return syntax.in_list.format(column="q.name", name="limited")


def _list_waiting_ranges(syntax: SqlSyntax) -> list[str]:
    """Return the `FROM` and `WHERE` clauses for the waiting runs of the queue `q`, per index range."""
    due_index = syntax.index_hint.format("actorjobs_runs_due")
    return [
        f"FROM actorjobs_runs {due_index} WHERE namespace = :ns AND queue = q.name AND {is_waiting}"
        for is_waiting in syntax.is_waiting
    ]


def _select_due_times(syntax: SqlSyntax) -> str:
    """Build a query for the first due time of the unpartitioned runs, per queue and priority."""
    priorities = " UNION ALL ".join(f"SELECT {priority} AS priority" for priority in range(10))
    queries: list[str] = []
    for runs in _list_waiting_ranges(syntax):
        # See `_IN_ORDER` for the SQL comment.
        queries.append(f"""
  SELECT q.name, (
    SELECT {syntax.lookup_hint} available_at {runs}
      AND partition_key = '' AND priority = levels.priority AND available_at >= :since
    ORDER BY /*!80000 queue, state, partition_key, */ priority, available_at LIMIT 1) AS at
  FROM actorjobs_queues q CROSS JOIN ({priorities}) levels WHERE {_is_polled_sql(syntax)}""")
    return " UNION ALL ".join(queries)


def _select_partitioned_queues(syntax: SqlSyntax, *, is_full_scan: bool) -> str:
    """Build a query for the queues that have partitioned runs. It ends with its `WHERE` condition."""
    probes = [f"{_last_partition_sql(syntax, runs)} > ''" for runs in _list_waiting_ranges(syntax)]
    return f"""SELECT 'partition_key', q.name, '{_MORE}', 0, NULL FROM actorjobs_queues q
  WHERE {_is_polled_sql(syntax)} AND {int(is_full_scan)} = 1 AND ({" OR ".join(probes)})"""


def _select_snapshot(syntax: SqlSyntax) -> str:
    """Build a query for the rows of `PartitionSnapshot`, which reads `_build_partitions_ctes`."""
    key_text = syntax.as_text.format("found")
    in_keys = syntax.in_list.format(column="name", name="keys")
    partitions = [
        f"SELECT 'partition_key', name, {key_text}, 0, NULL FROM partitions{index} WHERE found <> ''"
        for index in range(len(syntax.is_waiting))
    ]
    # The `working` rows must count the same runs as each backend's `_COUNT_RUNNING`.
    return f"""{" UNION ALL ".join(partitions)}
UNION ALL SELECT 'working', partition_key, '', count(*), max(claimed_at) FROM actorjobs_runs
  WHERE claimed_by IN (SELECT id FROM actorjobs_workers WHERE namespace = :ns) AND state = 'running'
    AND partition_key <> ''
  GROUP BY partition_key
UNION ALL SELECT 'key', name, state, 0, NULL FROM actorjobs_limit_keys WHERE namespace = :ns AND {in_keys}"""


def _last_partition_sql(syntax: SqlSyntax, runs: str, offset: int = 0) -> str:
    """Build a scalar subquery for the last partition key of these runs.

    The value is "" or NULL if no run is in a partition. An EXISTS is avoided because
    the planner may turn it into a join that reads all runs.
    """
    # A database that cannot seek would read all unpartitioned runs to apply this filter.
    only_partitioned = "AND partition_key > ''" if syntax.has_correlated_ranges else ""
    return f"""(SELECT {syntax.lookup_hint} partition_key {runs} {only_partitioned}
  ORDER BY {_IN_ORDER.format("DESC")} LIMIT 1 OFFSET {offset})"""


def _build_partitions_ctes(syntax: SqlSyntax) -> list[str]:
    """Build a `_build_partitions_cte` per index range."""
    ranges = _list_waiting_ranges(syntax)
    return [_build_partitions_cte(syntax, f"partitions{index}", runs) for index, runs in enumerate(ranges)]


def _build_partitions_cte(syntax: SqlSyntax, table: str, runs: str) -> str:
    """Build a recursive CTE that lists each queue's partitions in descending order."""
    stop_cases = f"WHEN q.number = {MAX_POLLED_PARTITIONS} THEN '{_MORE}'"
    if not syntax.has_correlated_ranges:
        first = f"""(SELECT {syntax.lookup_hint} partition_key {runs} AND partition_key > ''
      ORDER BY {_IN_ORDER.format("")} LIMIT 1)"""
        stop_cases += f""" WHEN q.number = 1 AND {_last_partition_sql(syntax, runs, MAX_SCANNED_RUNS)} > ''
    THEN CASE WHEN q.found = {first} THEN '' ELSE '{_MORE}' END"""
    return f"""{table} (name, found, number) AS (
  SELECT q.name, coalesce({_last_partition_sql(syntax, runs)}, ''), 1 FROM actorjobs_queues q
  WHERE {_is_polled_sql(syntax)} AND {_is_limited_sql(syntax)}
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
        keys: set[str] = set()
        for partition_keys in self.partitions.values():
            keys |= collect_limit_keys(partition_keys)
        return keys

    def available_in(self, limits: Partitions, now: int) -> dict[str, float]:
        """Return the seconds until any partition can start a run, by queue.

        A queue is omitted if each of its partitions is paused or must wait for a
        running run to finish. `now` is in microseconds since the epoch.
        """
        key_delays = {key: self._compute_delay(limits, key, now) for key in self.keys}
        delays: dict[str, float] = {}
        for queue, partition_keys in self.partitions.items():
            earliest = math.inf
            for partition_key in partition_keys:
                limit_keys = PartitionKey.parse(partition_key).limit_keys
                slowest = max((key_delays[key] for key in limit_keys), default=0.0)
                earliest = min(earliest, slowest)
            if earliest < math.inf:
                delays[queue] = earliest
        return delays

    def _compute_delay(self, limits: Partitions, key: str, now: int) -> float:
        """Return the seconds until a limit key has capacity, or infinity if time alone does not free any."""
        rule = limits.rule(key)
        if rule is None:
            return 0.0
        available_at = Limiter.load(rule, self.states.get(key), self.running[key], now).available_at
        if available_at is None:
            return math.inf
        return (available_at - now) / SECOND
