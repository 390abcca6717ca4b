"""SQL statements for claiming runs from partitions.

The statements are identical on all databases except for the fragments in `SqlSyntax`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

import orjson
from sqlalchemy import Connection, TextClause

from actorjobs._jobs.partitions import PARKED, has_order_value, parse_limit_keys, parse_order_key
from actorjobs._model.claims import Claim, ClaimRequest
from actorjobs._model.run import Envelope
from actorjobs._store.engine.claim_by_id import ClaimById, start_sql
from actorjobs._store.schema.columns import EPOCH, read_id
from actorjobs._store.schema.tables import WAITING_DIGEST, WAITING_SQL, OrderRank
from actorjobs._store.sql.dialect import Dialect
from actorjobs._store.sql.rows import CLAIMED_SQL, read_json_column, row_to_claim
from actorjobs._store.sql.syntax import statement
from actorjobs._support.clock import Clock

SCAN_BATCH_SIZE: Final = 500
MAX_SCAN_BATCHES: Final = 10


_NEXT_PARTITIONS: Final = {
    "by row": """
WITH RECURSIVE found (id, partition_key, number) AS (
  SELECT id, partition_key, 1 FROM (
    SELECT id, partition_key FROM {due} WHERE {where} AND partition_key > :after
      AND partition_key < :before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1) first
  UNION ALL
  SELECT following.id, following.partition_key, number + 1 FROM found CROSS JOIN LATERAL (
    SELECT id, partition_key FROM {due} WHERE {where} AND partition_key > found.partition_key
      AND partition_key < :before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1) following
  WHERE number < :most)
SELECT partition_key, id FROM found ORDER BY number""",
    "by value": """
WITH RECURSIVE found (run_id, number) AS (
  SELECT (SELECT id FROM {due} WHERE {where} AND partition_key > :after AND partition_key < :before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1), 1
  UNION ALL
  SELECT (SELECT id FROM {due} WHERE {where}
    AND partition_key > (SELECT partition_key FROM actorjobs_runs WHERE id = run_id)
    AND partition_key < :before AND {claimable} ORDER BY partition_key, priority, available_at LIMIT 1), number + 1
  FROM found WHERE run_id IS NOT NULL AND number < :most)
SELECT partition_key, id FROM found JOIN actorjobs_runs ON id = run_id ORDER BY number""",
    "never": """
SELECT partition_key, id FROM {due} WHERE {where} AND partition_key > :after AND partition_key < :before AND {claimable}
ORDER BY partition_key, priority, available_at LIMIT :most""",
}
"""Queries for partitions and their first claimable runs, by `SqlSyntax.seeks`.

The `"by row"` and `"by value"` queries are loose index scans that read one entry per
partition. The `"never"` query reads all runs in index order.
"""

_GROUPED_PARTITIONS: Final = """
SELECT partition_key, min(id) AS id FROM {due} WHERE {where} AND partition_key > :after
GROUP BY partition_key ORDER BY partition_key LIMIT :most"""

RUNNING_LIMITED_SQL: Final = """FROM actorjobs_runs
WHERE claimed_by IN (SELECT id FROM actorjobs_workers WHERE namespace = :ns) AND state = 'running'
  AND partition_key <> ''
GROUP BY partition_key"""
"""The clauses that group running runs with limits by partition."""

# The rank comes first, because on MySQL each assignment sees the earlier ones.
SET_ORDER_KEY_SQL: Final = f"""order_rank = CASE WHEN order_key = :order_key THEN order_rank
  WHEN state = 'running' THEN {OrderRank.STARTED}
  WHEN order_rank >= {OrderRank.PINNED} THEN order_rank
  WHEN order_key IS NULL AND attempt > 0 AND first_inserted_at IS NULL THEN {OrderRank.ATTEMPTED}
  WHEN order_key IS NOT NULL AND order_rank < {OrderRank.WAITING} THEN {OrderRank.ATTEMPTED}
  ELSE {OrderRank.WAITING} END, order_key = :order_key"""
"""The assignments that add a run to the order of a key, unless it has that key."""


class ChunkRow(NamedTuple):
    """A due run that may join a chunk. Rows sort in the order in which they became due."""

    available_at: Any
    run_id: str
    lost_attempts: int
    timeout: float | None
    length: int


class PartitionSql:
    """The partition statements for one database.

    The statements use the database's time unless the clock is virtual.
    """

    def __init__(self, dialect: Dialect, clock: Clock) -> None:
        syntax = self._syntax = dialect.syntax
        self._clock = clock
        self.by_id = ClaimById(syntax)
        now = ":now" if dialect.binds_time else syntax.now
        self._binds_time = dialect.binds_time
        due = f"actorjobs_runs {syntax.index_hint.format('actorjobs_runs_due')}"
        skipping = syntax.skip_locked
        # Sort by an expression, or PostgreSQL would read all keys to get them in index order.
        in_order = "ORDER BY concat(name, '')" if syntax.locks else ""
        in_queue = "namespace = :ns AND queue = :queue"
        is_free = f"""available_at <= {now} AND (expires_at IS NULL OR expires_at > {now})
  AND {self._in_list("job", "jobs")} AND (version = 1 OR version <= {syntax.version})
  AND NOT EXISTS (SELECT 1 FROM actorjobs_queues q WHERE q.namespace = :ns AND q.name = :queue AND q.is_paused)"""
        claimable = f"lost_attempts < 2 AND {is_free}"
        self._partitions = [
            self._text(
                _NEXT_PARTITIONS[syntax.seeks].format(due=due, where=f"{in_queue} AND {waiting}", claimable=claimable)
            )
            for waiting in syntax.is_waiting
        ]
        parked = _GROUPED_PARTITIONS if syntax.seeks == "never" else _NEXT_PARTITIONS[syntax.seeks]
        self._parked = [
            self._text(f"""
SELECT parked.partition_key, r.id, r.job
FROM ({parked.format(due=due, where=f"{in_queue} AND {waiting}", claimable="1 = 1")}) parked
JOIN actorjobs_runs r ON r.id = parked.id""")
            for waiting in syntax.is_waiting
        ]
        self._first = [
            self._text(f"""
SELECT available_at, id FROM {due} WHERE {in_queue} AND {waiting} AND partition_key = :partition_key
  AND available_at >= :since
  AND {claimable}
ORDER BY priority, available_at LIMIT :most""")
            for waiting in syntax.is_waiting
        ]
        self._claim_first = self._text(f"""
{start_sql(syntax)} WHERE id = ANY (ARRAY(
  SELECT id FROM {due} WHERE {in_queue} AND {syntax.is_waiting[0]} AND partition_key = :partition_key
    AND available_at >= :since
    AND {claimable}
  ORDER BY priority, available_at LIMIT :most {skipping}))
RETURNING {CLAIMED_SQL}""")
        self._chunk = [
            self._text(f"""
SELECT available_at, id, lost_attempts, timeout, length(payload) FROM {due}
WHERE {in_queue} AND {waiting} AND partition_key = :partition_key AND {claimable}
ORDER BY priority, available_at LIMIT :most {skipping}""")
            for waiting in syntax.is_waiting
        ]
        self._due_times = self._text(
            f"SELECT id, available_at, lost_attempts FROM actorjobs_runs WHERE {syntax.in_ids}"
        )
        self._poisoned = self._text(f"""
SELECT partition_key, id FROM actorjobs_runs {syntax.index_hint.format("actorjobs_runs_poison")}
WHERE {in_queue} AND lost_attempts >= 2 AND {WAITING_SQL} AND partition_key <> '' AND {is_free}
  AND partition_key < '{PARKED}'
ORDER BY partition_key, available_at LIMIT :most""")
        self._within = [
            self._text(f"""
SELECT id, job, version, tenant, priority, payload FROM {due}
WHERE {in_queue} AND {waiting} AND partition_key = :partition_key
  AND priority IN (0, 1, 2, 3, 4, 5, 6, 7, 8, 9) AND available_at <= {now}
  AND {self._in_list("job", "jobs")} AND (version = 1 OR version <= {syntax.version})
LIMIT :most {skipping}""")
            for waiting in syntax.is_waiting
        ]
        self._assign = self._text(f"UPDATE actorjobs_runs SET partition_key = :partition_key WHERE {syntax.in_ids}")
        self._assign_ordered = self._text(
            f"UPDATE actorjobs_runs SET partition_key = :partition_key, {SET_ORDER_KEY_SQL} WHERE {syntax.in_ids}"
        )
        self._add_order_key = self._text(
            f"UPDATE actorjobs_runs SET {SET_ORDER_KEY_SQL} WHERE {syntax.in_ids} AND order_key IS NULL"
        )
        keys = f"name, state FROM actorjobs_limit_keys WHERE namespace = :ns AND {self._in_list('name', 'keys')}"
        self._keys = {
            "wait": self._text(syntax.lock_with_timeout.format(rows=keys, order=in_order)),
            "skip": self._text(f"SELECT {keys} {skipping}"),
            None: self._text(f"SELECT {keys}"),
        }
        self._add_keys = self._text(syntax.add_keys)
        self._save_keys = self._text(syntax.save_keys)
        self._count_running = self._text(f"""
SELECT '' AS partition_key, 0 AS runs, {now} AS now
UNION ALL SELECT partition_key, count(*), NULL {RUNNING_LIMITED_SQL}""")
        self._undo_claim = self._text(f"""
UPDATE actorjobs_runs SET state = CASE WHEN attempt > 1 THEN 'retrying' ELSE 'queued' END, attempt = attempt - 1,
  partition_key = '', unique_digest = {WAITING_DIGEST.format(id=syntax.id_text)} WHERE {syntax.in_ids}""")

    def _in_list(self, column: str, name: str) -> str:
        return self._syntax.in_list.format(column=column, name=name)

    def _text(self, sql: str) -> TextClause:
        return statement(self._syntax, sql)

    @property
    def _time(self) -> dict[str, Any]:
        return {"now": self._clock.now()} if self._binds_time else {}

    def common_parameters(self, namespace: str, request: ClaimRequest) -> dict[str, Any]:
        """Return the parameters that most statements share."""
        return {
            "ns": namespace,
            "queue": request.queue,
            "jobs": self._syntax.pack(sorted(request.jobs)),
            "versions": orjson.dumps(dict(request.jobs)).decode(),
        } | self._time

    def partitions(
        self, connection: Connection, where: Mapping[str, Any], after: str, before: str, limit: int
    ) -> dict[str, str]:
        """Return up to `limit` claimable partitions in order, each with its first run.

        The bounds `after` and `before` are exclusive. MySQL has to read every run of a
        partition, so it may return fewer partitions if one contains thousands of runs.
        """
        if self._syntax.seeks != "never":
            rows = connection.execute(self._partitions[0], {**where, "after": after, "before": before, "most": limit})
            return {row[0]: read_id(row[1]) for row in rows}
        first_runs: dict[str, str] = {}
        for query in self._partitions:
            reached = after
            partitions: dict[str, str] = {}
            for _ in range(MAX_SCAN_BATCHES):
                values = {**where, "after": reached, "before": before, "most": SCAN_BATCH_SIZE}
                entries = list(connection.execute(query, values))
                for partition_key, run_id in entries:
                    if partition_key not in partitions:
                        partitions[partition_key] = read_id(run_id)
                if len(entries) < SCAN_BATCH_SIZE or len(partitions) >= limit:
                    break
                reached = entries[-1][0]
            first_runs |= {
                partition_key: min(run_id, first_runs.get(partition_key, run_id))
                for partition_key, run_id in partitions.items()
            }
        return dict(sorted(first_runs.items())[:limit])

    def parked(
        self, connection: Connection, where: Mapping[str, Any], after: str, limit: int
    ) -> dict[str, tuple[str, str]]:
        """Return up to `limit` parked partitions, each with the ID and job of one run."""
        values = {**where, "after": after, "before": f"{PARKED}\U0010ffff", "most": limit}
        rows = (row for query in self._parked for row in connection.execute(query, values))
        return dict(sorted({row[0]: (read_id(row[1]), row[2]) for row in rows}.items())[:limit])

    def first(
        self, connection: Connection, where: Mapping[str, Any], partition_key: str, limit: int, since: datetime = EPOCH
    ) -> list[str]:
        """Return the IDs of the first runs in a partition, due at or after `since`."""
        values = {**where, "partition_key": partition_key, "most": limit, "since": since}
        rows = [row for statement in self._first for row in connection.execute(statement, values)]
        return [read_id(run_id) for _, run_id in (sorted(rows)[:limit] if len(self._first) > 1 else rows)]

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
            return self.by_id.claim(connection, self.first(connection, where, partition_key, limit, since), owner, now)
        values = {**where, "partition_key": partition_key, "most": limit, "since": since, "owner": owner, "at": now}
        claims = [row_to_claim(row) for row in connection.execute(self._claim_first, values)]
        return sorted(claims, key=lambda claim: (claim.available_at, claim.run_id))

    def lock_chunk(
        self, connection: Connection, where: Mapping[str, Any], partition_key: str, limit: int
    ) -> list[ChunkRow]:
        """Lock and return the first claimable runs of a partition."""
        values = {**where, "partition_key": partition_key, "most": limit}
        rows = (row for query in self._chunk for row in connection.execute(query, values))
        return sorted(ChunkRow(row[0], read_id(row[1]), *row[2:]) for row in rows)[:limit]

    def due_times(self, connection: Connection, run_ids: Sequence[str]) -> dict[str, datetime]:
        """Return the times at which runs became due, omitting runs with lost attempts."""
        rows = connection.execute(self._due_times, {"ids": self._syntax.pack_ids(run_ids)}) if run_ids else ()
        return {read_id(row[0]): self._syntax.to_datetime(row[1]) for row in rows if not row[2]}

    def find_poison_candidates(
        self, connection: Connection, where: Mapping[str, Any], limit: int
    ) -> dict[str, list[str]]:
        """Return the IDs of runs with at least two lost attempts, by partition."""
        run_ids: dict[str, list[str]] = {}
        for partition_key, run_id in connection.execute(self._poisoned, {**where, "most": limit}):
            run_ids.setdefault(partition_key, []).append(read_id(run_id))
        return run_ids

    def lock_due(self, connection: Connection, where: Mapping[str, Any], partition_key: str, limit: int) -> list[Any]:
        """Lock and return the due runs in a partition."""
        values = {**where, "partition_key": partition_key, "most": limit}
        return [(read_id(row[0]), *row[1:]) for query in self._within for row in connection.execute(query, values)]

    def assign(self, connection: Connection, run_ids: Sequence[str], partition_key: str) -> None:
        """Move runs into a partition."""
        order_key = parse_order_key(partition_key)
        values = {"ids": self._syntax.pack_ids(run_ids), "partition_key": partition_key, "order_key": order_key}
        if order_key is not None and has_order_value(order_key):
            connection.execute(self._assign_ordered, values)
            return
        connection.execute(self._assign, values)
        if order_key is not None:  # A worker that cannot read the payload must not take a run out of its order.
            connection.execute(self._add_order_key, values)

    def keys(
        self, connection: Connection, namespace: str, keys: Collection[str], lock: Literal["wait", "skip"] | None
    ) -> dict[str, str | None]:
        """Return the states of the limit keys that have a row.

        If `lock` is set, the rows are locked. The value of `lock` selects whether rows
        that another transaction has locked are waited for or skipped.
        """
        rows = connection.execute(self._keys[lock], {"ns": namespace, "keys": self._pack(sorted(keys))}) if keys else ()
        return {row[0]: row[1] for row in rows}

    def add_keys(self, connection: Connection, namespace: str, keys: Sequence[str], now: datetime) -> None:
        connection.execute(self._add_keys, {"ns": namespace, "new": orjson.dumps(list(keys)).decode(), "at": now})

    def save_keys(
        self, connection: Connection, namespace: str, states: Mapping[str, str | None], now: datetime
    ) -> None:
        """Write the states of locked limit keys."""
        if states:
            encoded = orjson.dumps(sorted(states.items())).decode()
            connection.execute(self._save_keys, {"ns": namespace, "states": encoded, "at": now})

    def count_running(self, connection: Connection, namespace: str) -> tuple[Counter[str], datetime]:
        """Return the number of running runs per limit key, and the current time."""
        values = {"ns": namespace} | self._time
        (_, _, moment), *rows = connection.execute(self._count_running, values)
        running: Counter[str] = Counter()
        for partition_key, count, _ in rows:
            for key in parse_limit_keys(partition_key):
                running[key] += count
        return running, self._clock.now() if self._binds_time else self._syntax.to_datetime(moment)

    def undo_claim(self, connection: Connection, run_ids: Sequence[str]) -> None:
        """Undo a claim made in this transaction, leaving the runs unpartitioned."""
        connection.execute(self._undo_claim, {"ids": self._syntax.pack_ids(run_ids)})

    def _pack(self, values: Sequence[str]) -> Any:
        return self._syntax.pack(values)


def partial_envelope(
    queue: str, run_id: str, job: str, version: int, tenant: str, priority: int, payload: str | None
) -> Envelope:
    """Build an envelope with only the fields that a run's limits depend on."""
    return Envelope.model_construct(
        id=run_id,
        job=job,
        version=version,
        queue=queue,
        tenant=tenant or None,
        priority=priority,
        payload=read_json_column({"payload": payload}, "payload", object, []),
    )
