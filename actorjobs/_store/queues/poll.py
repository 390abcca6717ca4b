"""What a worker asks for again and again, in one statement that is the same on all databases, but for a few words."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from functools import cache

from sqlalchemy import TextClause

from actorjobs._jobs.partitions import Partitions, parse_limit_keys
from actorjobs._store.limits.limiter import SECOND, Limiter
from actorjobs._store.limits.statements import RUNNING_LIMITED_SQL
from actorjobs._store.schema.tables import RUNNING_SQL, WAITING_SQL
from actorjobs._store.sql.syntax import SqlSyntax, statement

MAX_POLLED_PARTITIONS = 20
"""A look follows so many lanes of a queue. If there are more, only claims find out whether a run may start."""
FEW_RUNS = 200
"""MariaDB and MySQL read all runs on the way to the next lane. So they follow several lanes only with so few runs."""
RECENT_CLAIM_SECONDS = 2.0
"""Runs at work do not close a lane for so long after one of them has started. Where runs follow each other quickly, a
slot is free only for moments: workers of other queues have to try for it."""
_IN_ORDER = "/*!80000 queue {0}, state {0}, */ partition_key {0}"
"""The comment speaks to MySQL. Without it, MySQL would sort all runs of the queue; with it, MariaDB would."""
_MORE = "?"
"""Stands for the lanes that were not read. It has no keys, so it counts as open."""


@cache
def build_poll_query(words: SqlSyntax, *, binds_time: bool, with_partitions: bool) -> TextClause:
    """One row for each fact: its kind, a name, a text, a number and a time. That of "now" has the time of the database.

    It takes one seek in the index of due runs for each queue and priority, from `since` on. Only with `is_whole` it
    tells which queues have runs in lanes. With `has_all` it looks at all queues, not only at `queues`.
    `with_partitions` adds what `PartitionSnapshot` needs: the lanes of the queues in `limited`, and the states of `keys`.
    """
    now = ":now" if binds_time else words.now
    bands = " UNION ALL ".join(f"SELECT {priority} AS priority" for priority in range(10))
    runs = (
        f"FROM actorjobs_runs {words.index_hint.format('actorjobs_runs_due')} WHERE namespace = :ns AND queue = q.name"
    )
    mine = f"q.namespace = :ns AND (:has_all = 1 OR {words.in_list.format(column='q.name', name='queues')})"
    in_order = "/*!80000 queue, state, partition_key, */ priority, available_at"  # see `_IN_ORDER`
    due = " UNION ALL ".join(
        f"""
  SELECT q.name, (SELECT available_at {runs} AND {waiting} AND partition_key = '' AND priority = band.priority
    AND available_at >= :since ORDER BY {in_order} LIMIT 1) AS at
  FROM actorjobs_queues q CROSS JOIN ({bands}) band WHERE {mine}"""
        for waiting in words.is_waiting
    )
    parts = {f"partitions{index}": f"{runs} AND {waiting}" for index, waiting in enumerate(words.is_waiting)}
    has_lanes = " OR ".join(f"{_last_lane(words, part)} > ''" for part in parts.values())
    begin = ""
    limited = f"""SELECT 'partition_key', q.name, '{_MORE}', 0, NULL FROM actorjobs_queues q
  WHERE {mine} AND :is_whole = 1 AND ({has_lanes})"""
    if with_partitions:
        known = words.in_list.format(column="q.name", name="limited")
        begin = "WITH RECURSIVE " + ", ".join(_lanes_sql(words, *one, f"{mine} AND {known}") for one in parts.items())
        found = words.as_text.format("found")
        partitions = (
            f"SELECT 'partition_key', name, {found}, 0, NULL FROM {table} WHERE found <> ''" for table in parts
        )
        limited += f""" AND NOT ({known})
UNION ALL {" UNION ALL ".join(partitions)}
UNION ALL SELECT 'working', partition_key, '', count(*), max(claimed_at) {RUNNING_LIMITED_SQL}
UNION ALL SELECT 'key', name, state, 0, NULL FROM actorjobs_limit_keys
  WHERE namespace = :ns AND {words.in_list.format(column="name", name="keys")}"""
    sql = f"""{begin}
SELECT 'now' AS kind, '' AS name, '' AS text, 0 AS number, {"NULL" if binds_time else now} AS at
UNION ALL SELECT 'due', d.name, NULL, 0, min(d.at) FROM ({due}) d WHERE d.at IS NOT NULL GROUP BY d.name
UNION ALL {limited}
UNION ALL SELECT CASE WHEN is_paused THEN 'paused' ELSE 'scaled' END, name, reason, concurrency, NULL
  FROM actorjobs_queues WHERE namespace = :ns AND (is_paused OR concurrency IS NOT NULL)
UNION ALL SELECT 'limit', name, rule, 0, NULL FROM actorjobs_limit_settings WHERE namespace = :ns
UNION ALL SELECT 'cancel', id, reason, 0, NULL FROM actorjobs_runs
  WHERE claimed_by = :owner AND {RUNNING_SQL} AND cancel_requested_at IS NOT NULL
UNION ALL SELECT 'reconcile', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_runs
  WHERE claimed_by = :owner AND {RUNNING_SQL})
UNION ALL SELECT 'dead', '', '', 0, NULL FROM actorjobs_workers WHERE id = :owner AND died_at IS NOT NULL
UNION ALL SELECT 'rescue', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_workers
  WHERE namespace = :ns AND id <> :owner AND died_at IS NULL)
UNION ALL SELECT 'schedules', '', '', 0, min(due_at) FROM actorjobs_schedules WHERE namespace = :ns
UNION ALL SELECT 'expiry', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_runs
  WHERE namespace = :ns AND {WAITING_SQL} AND expires_at IS NOT NULL AND expires_at <= {now})
UNION ALL SELECT 'dependencies', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_dependencies)
  OR EXISTS (SELECT 1 FROM actorjobs_batches WHERE namespace = :ns AND state IN ('open', 'running'))"""
    return statement(words, sql)


def _last_lane(words: SqlSyntax, runs: str, offset: int = 0) -> str:
    """The last lane of these runs, as a value: an EXISTS may become a join that reads all runs. "" or NULL if they are
    in none."""
    only_lanes = (
        "" if words.seeks == "never" else "AND partition_key > ''"
    )  # these would read all runs that are in none
    return f"(SELECT partition_key {runs} {only_lanes} ORDER BY {_IN_ORDER.format('DESC')} LIMIT 1 OFFSET {offset})"


def _lanes_sql(words: SqlSyntax, table: str, runs: str, queues: str) -> str:
    """A recursive table with the lanes of these `runs` in each queue `q`, from the last to the first."""
    ends = f"WHEN q.number = {MAX_POLLED_PARTITIONS} THEN '{_MORE}'"
    if words.seeks == "never":
        first = f"(SELECT partition_key {runs} AND partition_key > '' ORDER BY {_IN_ORDER.format('')} LIMIT 1)"
        ends += f""" WHEN q.number = 1 AND {_last_lane(words, runs, FEW_RUNS)} > ''
    THEN CASE WHEN q.found = {first} THEN '' ELSE '{_MORE}' END"""
    return f"""{table} (name, found, number) AS (
  SELECT q.name, coalesce({_last_lane(words, runs)}, ''), 1 FROM actorjobs_queues q WHERE {queues}
  UNION ALL SELECT q.name, CASE {ends} ELSE {_last_lane(words, f"{runs} AND partition_key < q.found")} END, q.number + 1
  FROM {table} q WHERE q.found NOT IN ('', '{_MORE}'))"""


class PartitionSnapshot:
    """What a look has read of lanes, without locks. It tells when a claim is worth trying. The claim decides."""

    def __init__(self) -> None:
        self.partitions = defaultdict[str, list[str]](list)
        """The lanes in which runs wait, by queue."""
        self.working = Counter[str]()
        """The runs at work, by key."""
        self.states: dict[str, str | None] = {}

    @property
    def keys(self) -> set[str]:
        return {
            key
            for partitions in self.partitions.values()
            for partition_key in partitions
            for key in parse_limit_keys(partition_key)
        }

    def available_in(self, limits: Partitions, now: int) -> dict[str, float]:
        """For each queue, in how many seconds its first lane lets a run through. A queue is left out if all its lanes
        are paused, or wait for the end of a run. `now` is in microseconds."""
        seconds = dict.fromkeys(self.keys, 0.0)
        for key in seconds:
            if (rule := limits.rule(key)) is not None:
                gate = Limiter.load(rule, self.states.get(key))
                gate.running, gate.now = self.working[key], now
                seconds[key] = math.inf if (at := gate.available_at) is None else (at - now) / SECOND
        first = {
            queue: min(
                max((seconds[key] for key in parse_limit_keys(partition_key)), default=0.0)
                for partition_key in partitions
            )
            for queue, partitions in self.partitions.items()
        }
        return {queue: at for queue, at in first.items() if at < math.inf}
