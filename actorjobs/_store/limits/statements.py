"""SQL statements for claiming runs from partitions.

The statements are identical on all databases except for the fragments in `SqlSyntax`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

import orjson
from sqlalchemy import Connection, TextClause

from actorjobs._jobs.partition_key import END_OF_PARKED, PARKED, SEPARATOR, PartitionKey, has_order_value
from actorjobs._model.claims import Claim, ClaimRequest
from actorjobs._model.lifecycle import WAITING
from actorjobs._model.poison import POISON_CANDIDATE_THRESHOLD
from actorjobs._store.engine.claim_by_id import ClaimById, start_sql
from actorjobs._store.schema.columns import read_id
from actorjobs._store.schema.tables import UNCLAIMED_DIGEST, WAITING_SQL, OrderRank
from actorjobs._store.sql.attempt_rows import CLAIMED_SQL, row_to_claim
from actorjobs._store.sql.database import fetch_many
from actorjobs._store.sql.dialect import Dialect, NewKeys
from actorjobs._store.sql.syntax import SqlSyntax, statement, union_all

SCAN_BATCH_SIZE: Final = 500
MAX_SCAN_BATCHES: Final = 10


_NEXT_PARTITIONS: Final = {
    "by row": """
WITH RECURSIVE found (id, partition_key, number) AS (
  SELECT id, partition_key, 1 FROM (
    SELECT id, partition_key FROM {due} WHERE {where} AND partition_key > :each_after
      AND partition_key < :each_before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1) first
  UNION ALL
  SELECT following.id, following.partition_key, number + 1 FROM found CROSS JOIN LATERAL (
    SELECT id, partition_key FROM {due} WHERE {where} AND partition_key > found.partition_key
      AND partition_key < :each_before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1) following
  WHERE number < :most)
SELECT partition_key, id FROM found ORDER BY number""",
    "by value": """
WITH RECURSIVE found (run_id, number) AS (
  SELECT (SELECT id FROM {due} WHERE {where} AND partition_key > :each_after AND partition_key < :each_before
    AND {claimable} ORDER BY partition_key, priority, available_at LIMIT 1), 1
  UNION ALL
  SELECT (SELECT id FROM {due} WHERE {where}
    AND partition_key > (SELECT partition_key FROM actorjobs_runs WHERE id = run_id)
    AND partition_key < :each_before AND {claimable} ORDER BY partition_key, priority, available_at LIMIT 1), number + 1
  FROM found WHERE run_id IS NOT NULL AND number < :most)
SELECT partition_key, id FROM found JOIN actorjobs_runs ON id = run_id ORDER BY number""",
    "never": """
SELECT partition_key, available_at, id FROM {due}
WHERE {where} AND partition_key > :each_after AND partition_key < :each_before AND {claimable}
ORDER BY partition_key, priority, available_at LIMIT :most""",
}
"""Queries for partitions and their first claimable runs, by `SqlSyntax.seeks`.

The `"by row"` and `"by value"` queries are loose index scans that read one entry per
partition. The `"never"` query reads all runs in index order.
"""

# Without the outer limit, the estimated cost would trigger JIT compilation, which cannot
# be disabled behind a connection pooler.
_LATERAL: Final = """
SELECT found.* FROM json_to_recordset(CAST(CAST(:each AS text) AS json))
  AS given (each_key text, each_most int, each_since timestamptz, each_after text, each_before text)
CROSS JOIN LATERAL ({}) found LIMIT {}"""
_EACH_PARAMETER: Final = re.compile(r":(each_\w+)")
"""A parameter that differs between the repetitions of a query."""

_GROUPED_PARTITIONS: Final = """
SELECT partition_key, min(id) AS id FROM {due} WHERE {where} AND partition_key > :each_after
GROUP BY partition_key ORDER BY partition_key LIMIT :most"""

RUNNING_LIMITED_SQL: Final = """FROM actorjobs_runs
WHERE claimed_by IN (SELECT id FROM actorjobs_workers WHERE namespace = :ns) AND state = 'running'
  AND partition_key <> ''
GROUP BY partition_key"""
"""The clauses that group running runs with limits by partition."""

# Execute this twice in one transaction. The first execution locks the keys, unless the
# queue has other due runs. The second counts and claims, with a snapshot that was taken
# after the wait for the locks. A setting carries the outcome from one to the other,
# because a key's row that was missing may have been recreated and locked elsewhere since.
# The constant limit keeps the estimated cost independent of the backlog.
_CLAIM_SOLE_PARTITION: Final = """
WITH turn AS MATERIALIZED (
  SELECT CASE WHEN (SELECT CAST(:is_locking AS boolean))
    THEN set_config('actorjobs.has_locks', CASE WHEN coalesce({other_runs}) IS NOT NULL THEN 'no'
      WHEN (SELECT count(*) FROM ({lock_keys}) locked) = cardinality(:keys) THEN 'yes' ELSE 'no' END, true) IS NULL
    ELSE current_setting('actorjobs.has_locks') = 'yes' END AS has_locks),
running AS MATERIALIZED (
  SELECT (string_to_array(partition_key, chr({separator})))[2:] AS keys, count(*) AS runs {running}),
capacity AS MATERIALIZED (
  SELECT least(CAST(:most AS int), (
    SELECT min(CAST(value AS int) - (SELECT CAST(coalesce(sum(runs), 0) AS int) FROM running WHERE key = ANY(keys)))
    FROM json_each_text(CAST(CAST(:concurrency AS text) AS json)))) AS free
  FROM turn WHERE has_locks),
due AS MATERIALIZED (
  SELECT * FROM (SELECT id, job {first_runs} LIMIT 1000 FOR UPDATE SKIP LOCKED) first
  LIMIT greatest((SELECT free FROM capacity), 0)),
claimed AS (
  {start} WHERE id = ANY (ARRAY(SELECT id FROM due)) AND (SELECT bool_and(job = ANY(:limited)) FROM due)
  RETURNING {columns})
SELECT claimed.*, free FROM capacity LEFT JOIN claimed ON true WHERE claimed.id IS NOT NULL OR free <= 0"""
# Each probe is ordered, or a plan made behind a connection pooler could scan the table.
_OTHER_RUNS: Final = """
(SELECT 1 FROM generate_series(0, 9) AS levels (priority) CROSS JOIN LATERAL (
  SELECT 1 {due} AND partition_key = '' AND priority = levels.priority ORDER BY available_at LIMIT 1) one LIMIT 1),
(SELECT 1 {due} AND partition_key > '' AND partition_key < :partition_key ORDER BY partition_key LIMIT 1),
(SELECT 1 {due} AND partition_key > :partition_key ORDER BY partition_key LIMIT 1)"""

# The rank comes first, because on MySQL each assignment sees the earlier ones.
SET_ORDER_KEY_SQL: Final = f"""order_rank = CASE WHEN order_key = {{order_key}} THEN order_rank
  WHEN state = 'running' THEN {OrderRank.STARTED}
  WHEN order_rank >= {OrderRank.PINNED} THEN order_rank
  WHEN order_key IS NULL AND attempt > 0 AND first_inserted_at IS NULL THEN {OrderRank.ATTEMPTED}
  WHEN order_key IS NOT NULL AND order_rank < {OrderRank.WAITING} THEN {OrderRank.ATTEMPTED}
  ELSE {OrderRank.WAITING} END, order_key = {{order_key}}"""
"""The assignments that add a run to the order of a key, unless it has that key."""
SET_PARTITION_KEY_SQL: Final = "partition_key = {partition_key}"


class ChunkRow(NamedTuple):
    """A due run that may join a chunk."""

    run_id: str
    lost_attempts: int
    timeout: float | None
    length: int


class CostRow(NamedTuple):
    """A due run in a weighted partition."""

    partition_key: str
    costs: str | None
    job: str
    tenant: str


class SolePartition(NamedTuple):
    """The only partition of a queue that has due runs, with no limits other than concurrency."""

    key: str
    concurrency: Mapping[str, int]
    """The limit of each limit key."""
    jobs: Sequence[str]
    """The jobs whose runs belong in the partition, regardless of their payload and tenant."""


def select_keys_sql(syntax: SqlSyntax, lock: Literal["wait", "skip"] | None) -> str:
    """Build the query for the states of the limit keys in `:keys`.

    If `lock` is set, the rows are locked. The value of `lock` selects whether rows
    that another transaction has locked are waited for or skipped.
    """
    rows = f"name, state FROM actorjobs_limit_keys WHERE namespace = :ns AND {syntax.in_keys}"
    if lock == "wait":
        # Sort by an expression, or PostgreSQL would read all keys to get them in index order.
        return syntax.lock_with_timeout.format(rows=rows, order="ORDER BY concat(name, '')" if syntax.locks else "")
    return f"SELECT {rows} {syntax.skip_locked if lock else ''}"


class PartitionSql:
    """The partition statements for one database.

    The statements use the database's time unless the clock is virtual.
    """

    def __init__(self, dialect: Dialect) -> None:
        syntax = self._syntax = dialect.syntax
        self._dialect = dialect
        self.by_id = ClaimById(syntax)
        now = ":now" if dialect.binds_time else syntax.now
        due = f"actorjobs_runs {syntax.index_hint.format('actorjobs_runs_due')}"
        skipping = syntax.skip_locked
        in_queue = "namespace = :ns AND queue = :queue"
        opaque = syntax.opaque.format
        in_opaque_queue = f"namespace = :ns AND queue = {opaque(':queue', 'text')}"
        self._limit = opaque(":most", "int")
        is_free = f"""available_at <= {now} AND (expires_at IS NULL OR expires_at > {now})
  AND {self._in_list("job", "jobs")} AND (version = 1 OR version <= {syntax.version})
  AND NOT EXISTS (SELECT 1 FROM actorjobs_queues q WHERE q.namespace = :ns AND q.name = :queue AND q.is_paused)"""
        claimable = f"lost_attempts < {POISON_CANDIDATE_THRESHOLD} AND {is_free}"
        self._partitions = [
            _NEXT_PARTITIONS[syntax.seeks].format(due=due, where=f"{in_queue} AND {waiting}", claimable=claimable)
            for waiting in syntax.is_waiting
        ]
        parked = _GROUPED_PARTITIONS if syntax.seeks == "never" else _NEXT_PARTITIONS[syntax.seeks]
        self._parked = [
            f"""
SELECT parked.partition_key, r.id, r.job
FROM ({parked.format(due=due, where=f"{in_queue} AND {waiting}", claimable="1 = 1")}) parked
JOIN actorjobs_runs r ON r.id = parked.id"""
            for waiting in syntax.is_waiting
        ]
        self._first = [
            f"""
SELECT partition_key, available_at, id FROM {due}
WHERE {in_opaque_queue} AND {waiting} AND partition_key = {opaque(":each_key", "text")}
  AND available_at >= :each_since AND {claimable}
ORDER BY priority, available_at LIMIT {opaque(":each_most", "int")}"""
            for waiting in syntax.is_waiting
        ]
        first_runs = f"""FROM {due}
WHERE {in_opaque_queue} AND {WAITING_SQL} AND partition_key = {opaque(":partition_key", "text")}
  AND available_at >= :since AND {claimable} ORDER BY priority, available_at"""
        self._claim_first = self._text(f"""
{start_sql(syntax)} WHERE id = ANY (ARRAY(SELECT id {first_runs} LIMIT {self._limit} {skipping}))
RETURNING {CLAIMED_SQL}""")
        self._chunk = [
            f"""
SELECT partition_key, available_at, id, lost_attempts, timeout, length(payload) FROM {due}
WHERE {in_opaque_queue} AND {waiting} AND partition_key = {opaque(":each_key", "text")} AND {claimable}
ORDER BY priority, available_at LIMIT {opaque(":each_most", "int")} {skipping}"""
            for waiting in syntax.is_waiting
        ]
        is_sibling = f"{in_queue} AND partition_key = given.partition_key AND {claimable}"
        # The order keeps PostgreSQL from choosing a sequential scan.
        self._siblings = f"SELECT 1 FROM {due} WHERE {WAITING_SQL} AND {is_sibling} ORDER BY priority, available_at"
        if len(syntax.is_waiting) > 1:  # In a correlated subquery, MySQL uses an index only for equality.
            states = " UNION ALL ".join(f"SELECT '{state}' AS name" for state in sorted(WAITING))
            self._siblings = f"SELECT 1 FROM ({states}) s STRAIGHT_JOIN {due} WHERE state = s.name AND {is_sibling}"
        self._due_times = self._text(
            f"SELECT id, available_at, lost_attempts FROM actorjobs_runs WHERE {syntax.in_ids}"
        )
        self._lock_costs = self._text(
            f"SELECT id, partition_key, costs, job, tenant FROM actorjobs_runs WHERE {syntax.in_ids} {skipping}"
        )
        self._poisoned = self._text(f"""
SELECT partition_key, id FROM actorjobs_runs {syntax.index_hint.format("actorjobs_runs_poison")}
WHERE {in_queue}
  AND lost_attempts >= {POISON_CANDIDATE_THRESHOLD} AND {WAITING_SQL} AND partition_key <> '' AND {is_free}
  AND partition_key < '{PARKED}'
ORDER BY partition_key, available_at LIMIT :most""")
        self._within = [
            f"""
SELECT id, job, version, tenant, priority, payload, constructor_args FROM {due}
WHERE {in_queue} AND {waiting} AND {self._in_list("partition_key", "keys")}
  AND priority IN (0, 1, 2, 3, 4, 5, 6, 7, 8, 9) AND available_at <= {now}
  AND {self._in_list("job", "jobs")} AND (version = 1 OR version <= {syntax.version})
LIMIT :most {skipping}"""
            for waiting in syntax.is_waiting
        ]
        self._claim_sole_partition = _CLAIM_SOLE_PARTITION.format(
            other_runs=_OTHER_RUNS.format(due=f"FROM {due} WHERE {in_queue} AND {WAITING_SQL} AND {claimable}"),
            lock_keys=select_keys_sql(syntax, "wait"),
            separator=ord(SEPARATOR),
            running=RUNNING_LIMITED_SQL,
            first_runs=first_runs,
            start=start_sql(syntax, now),
            columns=CLAIMED_SQL,
        )
        # MySQL assigns from left to right, so `attempt` changes last.
        self._undo_claim = self._text(f"""
UPDATE actorjobs_runs SET state = CASE WHEN attempt > 1 THEN 'retrying' ELSE 'queued' END, partition_key = '',
  unique_digest = {UNCLAIMED_DIGEST.format(id=syntax.id_text)}, attempt = attempt - 1 WHERE {syntax.in_ids}""")

    def _in_list(self, column: str, name: str) -> str:
        return self._syntax.in_list.format(column=column, name=name)

    def _text(self, sql: str) -> TextClause:
        return statement(self._syntax, sql)

    def common_parameters(self, namespace: str, request: ClaimRequest) -> dict[str, Any]:
        """Return the parameters that most statements share."""
        return {
            "ns": namespace,
            "queue": request.queue,
            "jobs": self._syntax.pack(sorted(request.jobs)),
            "versions": orjson.dumps(dict(request.jobs)).decode(),
        } | self._dialect.time_parameters()

    def _fetch(self, connection: Connection, queries: Sequence[str], values: Mapping[str, Any]) -> list[Any]:
        """Return the rows of all queries, in one round trip."""
        return list(connection.execute(self._text(union_all(queries)), values))

    def _fetch_each(
        self, connection: Connection, queries: Sequence[str], where: Mapping[str, Any], each: Sequence[dict[str, Any]]
    ) -> list[Any]:
        """Repeat queries for several sets of `:each_` parameters, in one round trip to a server."""
        if len(each) <= 1 or self._syntax.seeks == "by value":
            return [row for own in each for row in self._fetch(connection, queries, {**where, **own})]
        if self._syntax.seeks == "by row":
            values = {"each": orjson.dumps(each).decode(), "most": sum(own["each_most"] for own in each)}
            return self._fetch(connection, [_repeat(queries[0], ":most")], {**where, **values})
        # MariaDB has no lateral joins. The union is too large and varied to be worth caching.
        union = union_all([_number(query, number) for number in range(len(each)) for query in queries])
        values = {f"{name}_{number}": value for number, own in enumerate(each) for name, value in own.items()}
        uncached = statement.__wrapped__(self._syntax, union)
        return list(connection.execute(uncached, {**where, **values}, execution_options={"compiled_cache": None}))

    def partitions(
        self, connection: Connection, where: Mapping[str, Any], ranges: Sequence[tuple[str, str]], limit: int
    ) -> dict[str, str]:
        """Return up to `limit` claimable partitions in order, each with its first run.

        The bounds of each range are exclusive.
        """
        each = [{"each_after": after, "each_before": before} for after, before in ranges]
        if self._syntax.seeks == "by row":
            values = {**where, "each": orjson.dumps(each).decode(), "most": limit}
            rows = self._fetch(connection, [_repeat(self._partitions[0], self._limit)], values)
            return {row[0]: read_id(row[1]) for row in rows}
        partitions: dict[str, str] = {}
        for bounds in each:
            if len(partitions) < limit:
                partitions |= self._read_range(connection, {**where, **bounds}, limit - len(partitions))
        return partitions

    def _read_range(self, connection: Connection, where: Mapping[str, Any], limit: int) -> dict[str, str]:
        """Return the first partitions of one range.

        MySQL has to read every run of a partition, so it may return fewer partitions if
        one contains thousands of runs.
        """
        if self._syntax.seeks != "never":
            rows = self._fetch(connection, self._partitions, {**where, "most": limit})
            return {row[0]: read_id(row[1]) for row in rows}
        first_runs: dict[str, str] = {}
        # The position of each waiting state whose index range has not been read to the end.
        reached = dict.fromkeys(range(len(self._partitions)), where["each_after"])
        for _ in range(MAX_SCAN_BATCHES):
            queries = [
                f"SELECT {number}, found.* FROM ({_number(self._partitions[number], number)}) found"
                for number in reached
            ]
            values = {**where, "most": SCAN_BATCH_SIZE}
            for number, after in reached.items():
                values |= {f"each_after_{number}": after, f"each_before_{number}": where["each_before"]}
            rows = sorted(  # The driver returns the zero date of a corrupt run as text.
                (number, key, self._syntax.to_datetime(available_at), run_id)
                for number, key, available_at, run_id in self._fetch(connection, queries, values)
            )
            for (_state, key), group in groupby(rows, key=itemgetter(0, 1)):
                run_id = read_id(next(group)[-1])
                first_runs[key] = min(run_id, first_runs.get(key, run_id))
            counts = Counter(row[0] for row in rows)
            reached = {
                number: last
                for number, last in {row[0]: row[1] for row in rows}.items()
                if counts[number] == SCAN_BATCH_SIZE and sum(key <= last for key in first_runs) < limit
            }
            if not reached:
                break
        return dict(sorted(first_runs.items())[:limit])

    def parked(
        self, connection: Connection, where: Mapping[str, Any], after: str, limit: int
    ) -> dict[str, tuple[str, str]]:
        """Return up to `limit` parked partitions, each with the ID and job of one run."""
        values = {**where, "each_after": after, "each_before": END_OF_PARKED, "most": limit}
        rows = self._fetch(connection, self._parked, values)
        return dict(sorted({row[0]: (read_id(row[1]), row[2]) for row in rows}.items())[:limit])

    def first(
        self,
        connection: Connection,
        where: Mapping[str, Any],
        limits: Mapping[str, int],
        since: Callable[[str], datetime],
    ) -> dict[str, list[str]]:
        """Return the IDs of the first runs of each partition, due at or after `since(key)`."""
        each = [{"each_key": key, "each_most": limit, "each_since": since(key)} for key, limit in limits.items()]
        rows = _group_first(self._fetch_each(connection, self._first, where, each), limits)
        return {key: [read_id(row[2]) for row in group] for key, group in rows.items()}

    def claim_first(
        self,
        connection: Connection,
        where: Mapping[str, Any],
        partition_key: str,
        limit: int,
        since: datetime,
        owner: str,
        now: datetime,
    ) -> list[Claim]:
        """Claim the first runs of a partition."""
        if not self._syntax.has_returning:
            [run_ids] = self.first(connection, where, {partition_key: limit}, lambda _: since).values()
            return self.by_id.claim(connection, run_ids, owner, now)
        values = {**where, "partition_key": partition_key, "most": limit, "since": since, "owner": owner, "at": now}
        return _read_claims(connection.execute(self._claim_first, values))

    def claim_sole_partition(
        self,
        connection: Connection,
        where: Mapping[str, Any],
        partition: SolePartition,
        limit: int,
        since: datetime,
        owner: str,
    ) -> list[Claim] | None:
        """Lock a partition's keys and claim its first runs, in one round trip to PostgreSQL.

        Returns:
            The claims, an empty list if a limit is exhausted, or `None` if there is any
            other reason that nothing was claimed.
        """
        values = {
            **where,
            "partition_key": partition.key,
            "keys": list(partition.concurrency),
            "concurrency": orjson.dumps(partition.concurrency).decode(),
            "limited": partition.jobs,
            "most": limit,
            "since": since,
            "owner": owner,
        }
        executions = [values | {"is_locking": True}, values | {"is_locking": False}]
        rows = fetch_many(connection, self._text(self._claim_sole_partition), executions)
        return _read_claims(row for row in rows if row[-1] > 0) if rows else None

    def lock_chunks(
        self, connection: Connection, where: Mapping[str, Any], sizes: Mapping[str, int]
    ) -> dict[str, list[ChunkRow]]:
        """Lock and return the first claimable runs of each partition."""
        each = [{"each_key": key, "each_most": size} for key, size in sizes.items()]
        rows = _group_first(self._fetch_each(connection, self._chunk, where, each), sizes)
        return {key: [ChunkRow(read_id(row[2]), *row[3:]) for row in group] for key, group in rows.items()}

    def find_full(self, connection: Connection, where: Mapping[str, Any], sizes: Mapping[str, int]) -> set[str]:
        """Return the IDs of the runs whose partition has at least `sizes[id]` claimable runs."""
        if not sizes:
            return set()
        distinct = sorted(set(sizes.values()))  # An offset must be a constant.
        probes = ", ".join(f"({self._siblings} LIMIT 1 OFFSET {size - 1})" for size in distinct)
        query = f"SELECT {probes}, id FROM actorjobs_runs given WHERE {self._syntax.in_ids}"
        rows = self._fetch(connection, [query], {**where, "ids": self._syntax.pack_ids(list(sizes))})
        return {run_id for row in rows if row[distinct.index(sizes[run_id := read_id(row[-1])])]}

    def due_times(self, connection: Connection, run_ids: Sequence[str]) -> dict[str, datetime]:
        """Return the times at which runs became due, omitting runs with lost attempts."""
        rows = connection.execute(self._due_times, {"ids": self._syntax.pack_ids(run_ids)}) if run_ids else ()
        return {read_id(row[0]): self._syntax.to_datetime(row[1]) for row in rows if not row[2]}

    def lock_costs(self, connection: Connection, run_ids: Sequence[str]) -> dict[str, CostRow]:
        """Lock runs, so that their costs cannot change before the claim. Locked runs are skipped."""
        rows = connection.execute(self._lock_costs, {"ids": self._syntax.pack_ids(run_ids)}) if run_ids else ()
        return {read_id(row[0]): CostRow(*row[1:]) for row in rows}

    def set_costs(self, connection: Connection, costs: Mapping[str, str]) -> None:
        """Update the `costs` column of locked runs, given by run ID."""
        if costs:
            values = {run_id: NewKeys(costs=text) for run_id, text in costs.items()}
            self._dialect.set_keys(connection, "costs = {costs}", values)

    def find_poison_candidates(
        self, connection: Connection, where: Mapping[str, Any], limit: int
    ) -> dict[str, list[str]]:
        """Return the IDs of runs with at least two lost attempts, by partition."""
        run_ids: dict[str, list[str]] = {}
        for partition_key, run_id in connection.execute(self._poisoned, {**where, "most": limit}):
            run_ids.setdefault(partition_key, []).append(read_id(run_id))
        return run_ids

    def lock_due(
        self, connection: Connection, where: Mapping[str, Any], partition_keys: Collection[str], limit: int
    ) -> list[Any]:
        """Lock and return the due runs in these partitions."""
        values = {**where, "keys": self._syntax.pack(sorted(partition_keys)), "most": limit}
        return [(read_id(row[0]), *row[1:]) for row in self._fetch(connection, self._within, values)]

    def assign(self, connection: Connection, partition_keys: Mapping[str, str]) -> None:
        """Move locked runs into partitions, given by run ID."""
        unordered: dict[str, NewKeys] = {}
        ordered: dict[str, NewKeys] = {}
        without_value: dict[str, NewKeys] = {}
        for run_id, partition_key in partition_keys.items():
            order_key = PartitionKey.parse(partition_key).order_key
            if order_key is not None and has_order_value(order_key):
                ordered[run_id] = NewKeys(partition_key=partition_key, order_key=order_key)
                continue
            unordered[run_id] = NewKeys(partition_key=partition_key)
            if order_key is not None:
                without_value[run_id] = NewKeys(order_key=order_key)
        if ordered:
            self._dialect.set_keys(connection, f"{SET_PARTITION_KEY_SQL}, {SET_ORDER_KEY_SQL}", ordered)
        if unordered:
            self._dialect.set_keys(connection, SET_PARTITION_KEY_SQL, unordered)
        if without_value:  # A worker that cannot read the payload must not take a run out of its order.
            self._dialect.set_keys(connection, SET_ORDER_KEY_SQL, without_value, "order_key IS NULL")

    def undo_claim(self, connection: Connection, run_ids: Sequence[str]) -> None:
        """Undo a claim made in this transaction, leaving the runs unpartitioned."""
        connection.execute(self._undo_claim, {"ids": self._syntax.pack_ids(run_ids)})


def _read_claims(rows: Iterable[Any]) -> list[Claim]:
    return sorted(map(row_to_claim, rows), key=lambda claim: (claim.available_at, claim.run_id))


def _repeat(query: str, limit: str) -> str:
    """Repeat a query on PostgreSQL for every object in the JSON array `:each`."""
    return _LATERAL.format(query.replace(":each_", "each_"), limit)


def _number(query: str, number: int) -> str:
    """Append a number to the names of a query's `:each_` parameters."""
    return _EACH_PARAMETER.sub(rf":\1_{number}", query)


def _group_first(rows: Sequence[Any], limits: Mapping[str, int]) -> dict[str, list[Any]]:
    """Return the first rows per partition. A row starts with its partition key, due time, and ID."""
    groups: dict[str, list[Any]] = {key: [] for key in limits}
    for row in sorted(rows, key=itemgetter(1, 2)):
        groups[row[0]].append(row)
    return {key: group[: limits[key]] for key, group in groups.items()}
