"""The statements that claim from lanes. They are the same on all databases, but for a few words."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal

import orjson
from sqlalchemy import Connection, TextClause

from actorjobs._jobs.partitions import parse_limit_keys
from actorjobs._model.claims import Claim, ClaimRequest
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.schema.tables import HAS_STEPS_SQL, WAITING_DIGEST, WAITING_SQL
from actorjobs._store.sql.claim_by_id import START_SQL, ClaimById
from actorjobs._store.sql.rows import CLAIMED_SQL, row_to_claim
from actorjobs._store.sql.syntax import SqlSyntax, statement
from actorjobs._support.clock import Clock

ENTRIES_AT_ONCE: Final = 500
MOST_READS: Final = 10


_NEXT_LANES: Final = {
    "by row": """
WITH RECURSIVE found (id, partition_key, number) AS (
  SELECT id, partition_key, 1 FROM (
    SELECT id, partition_key FROM {due} WHERE {where} AND partition_key > :after AND partition_key < :before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1) first
  UNION ALL
  SELECT following.id, following.partition_key, number + 1 FROM found CROSS JOIN LATERAL (
    SELECT id, partition_key FROM {due} WHERE {where} AND partition_key > found.partition_key AND partition_key < :before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1) following
  WHERE number < :most)
SELECT partition_key, id FROM found ORDER BY number""",
    "by value": """
WITH RECURSIVE found (run_id, number) AS (
  SELECT (SELECT id FROM {due} WHERE {where} AND partition_key > :after AND partition_key < :before AND {claimable}
    ORDER BY partition_key, priority, available_at LIMIT 1), 1
  UNION ALL
  SELECT (SELECT id FROM {due} WHERE {where} AND partition_key > (SELECT partition_key FROM actorjobs_runs WHERE id = run_id)
    AND partition_key < :before AND {claimable} ORDER BY partition_key, priority, available_at LIMIT 1), number + 1
  FROM found WHERE run_id IS NOT NULL AND number < :most)
SELECT partition_key, id FROM found JOIN actorjobs_runs ON id = run_id ORDER BY number""",
    "never": """
SELECT partition_key, id FROM {due} WHERE {where} AND partition_key > :after AND partition_key < :before AND {claimable}
ORDER BY partition_key, priority, available_at LIMIT :most""",
}
"""Lanes with the first run of each that can be claimed. The first two read one entry of the index for each lane, the
last one reads the runs in order."""


RUNNING_LIMITED_SQL: Final = """FROM actorjobs_runs
WHERE claimed_by IN (SELECT id FROM actorjobs_workers WHERE namespace = :ns) AND state = 'running' AND partition_key <> ''
GROUP BY partition_key"""
"""The runs with limits that are at work, by lane."""


class PartitionSql:
    """The statements for one database. Times are its own, except under a virtual clock."""

    def __init__(self, words: SqlSyntax, clock: Clock) -> None:
        self._words = words
        self._clock = clock
        self.by_id = ClaimById(words)
        now = ":now" if clock.is_virtual else words.now
        self._binds_time = now == ":now"
        due = f"actorjobs_runs {words.index_hint.format('actorjobs_runs_due')}"
        skipping = words.skip_locked
        # By an expression: PostgreSQL would read all keys to have them in the order of the index.
        in_order = "ORDER BY concat(name, '')" if words.locks else ""
        mine = "namespace = :ns AND queue = :queue"
        is_free = f"""available_at <= {now} AND (expires_at IS NULL OR expires_at > {now})
  AND cancel_requested_at IS NULL AND {self._in_list("job", "jobs")} AND (version = 1 OR version <= {words.version})
  AND NOT EXISTS (SELECT 1 FROM actorjobs_queues q WHERE q.namespace = :ns AND q.name = :queue AND q.is_paused)"""
        claimable = f"lost_attempts < 2 AND {is_free}"
        self._lanes = [
            self._text(_NEXT_LANES[words.seeks].format(due=due, where=f"{mine} AND {waiting}", claimable=claimable))
            for waiting in words.is_waiting
        ]
        self._first = [
            self._text(f"""
SELECT available_at, id FROM {due} WHERE {mine} AND {waiting} AND partition_key = :partition_key AND available_at >= :since
  AND {claimable}
ORDER BY priority, available_at LIMIT :most""")
            for waiting in words.is_waiting
        ]
        self._claim_first = self._text(f"""
{START_SQL} WHERE id = ANY (ARRAY(
  SELECT id FROM {due} WHERE {mine} AND {words.is_waiting[0]} AND partition_key = :partition_key AND available_at >= :since
    AND {claimable}
  ORDER BY priority, available_at LIMIT :most {skipping}))
RETURNING {CLAIMED_SQL}""")
        self._poisoned = self._text(f"""
SELECT partition_key, id FROM actorjobs_runs {words.index_hint.format("actorjobs_runs_poison")}
WHERE {mine} AND lost_attempts >= 2 AND {WAITING_SQL} AND partition_key <> '' AND {is_free}
ORDER BY partition_key, available_at LIMIT :most""")
        self._within = [
            self._text(f"""
SELECT id, job, version, tenant, priority, payload, {HAS_STEPS_SQL} AS has_steps FROM {due}
WHERE {mine} AND {waiting} AND partition_key = :partition_key AND priority IN (0, 1, 2, 3, 4, 5, 6, 7, 8, 9) AND available_at <= {now}
  AND {self._in_list("job", "jobs")}
LIMIT :most {skipping}""")
            for waiting in words.is_waiting
        ]
        self._place = self._text(
            f"UPDATE actorjobs_runs SET partition_key = :partition_key WHERE {self._in_list('id', 'ids')}"
        )
        keys = f"name, state FROM actorjobs_limit_keys WHERE namespace = :ns AND {self._in_list('name', 'keys')}"
        self._keys = {
            "wait": self._text(words.locks_briefly.format(rows=keys, order=in_order)),
            "skip": self._text(f"SELECT {keys} {skipping}"),
            None: self._text(f"SELECT {keys}"),
        }
        self._add_keys = self._text(words.add_keys)
        self._save = self._text(
            "UPDATE actorjobs_limit_keys SET state = :state, used_at = :at WHERE namespace = :ns AND name = :key"
        )
        self._working = self._text(f"""
SELECT '' AS partition_key, 0 AS runs, {now} AS now
UNION ALL SELECT partition_key, count(*), NULL {RUNNING_LIMITED_SQL}""")
        self._give_back = self._text(f"""
UPDATE actorjobs_runs SET state = CASE WHEN attempt > 1 THEN 'retrying' ELSE 'queued' END, attempt = attempt - 1,
  partition_key = '', unique_digest = {WAITING_DIGEST} WHERE {self._in_list("id", "ids")}""")

    def _in_list(self, column: str, name: str) -> str:
        return self._words.in_list.format(column=column, name=name)

    def _text(self, sql: str) -> TextClause:
        return statement(self._words, sql)

    @property
    def _time(self) -> dict[str, Any]:
        return {"now": self._clock.now()} if self._binds_time else {}

    def where(self, namespace: str, request: ClaimRequest) -> dict[str, Any]:
        """The parameters that most statements have."""
        return {
            "ns": namespace,
            "queue": request.queue,
            "jobs": self._words.pack(sorted(request.jobs)),
            "versions": orjson.dumps(dict(request.jobs)).decode(),
        } | self._time

    def partitions(
        self, connection: Connection, where: Mapping[str, Any], after: str, before: str, most: int
    ) -> dict[str, str]:
        """The lanes between `after` and `before` in which runs can be claimed, in order, with the first run of each: at
        most `most`. On MySQL there may be fewer if a lane has thousands of runs, because it has to read them all."""
        if self._words.seeks != "never":
            rows = connection.execute(self._lanes[0], {**where, "after": after, "before": before, "most": most})
            return {row[0]: row[1] for row in rows}
        found: dict[str, str] = {}
        for query in self._lanes:
            reached, partitions = after, dict[str, str]()
            for _ in range(MOST_READS):
                values = {**where, "after": reached, "before": before, "most": ENTRIES_AT_ONCE}
                entries = [*connection.execute(query, values)]
                for partition_key, run_id in entries:
                    partitions.setdefault(partition_key, run_id)
                if len(entries) < ENTRIES_AT_ONCE or len(partitions) >= most:
                    break
                reached = entries[-1][0]
            found |= {
                partition_key: min(run_id, found.get(partition_key, run_id))
                for partition_key, run_id in partitions.items()
            }
        return dict(sorted(found.items())[:most])

    def first(
        self, connection: Connection, where: Mapping[str, Any], partition_key: str, most: int, since: datetime = EPOCH
    ) -> list[str]:
        """The first runs of a lane that are due since then."""
        values = {**where, "partition_key": partition_key, "most": most, "since": since}
        found = [row for statement in self._first for row in connection.execute(statement, values)]
        return [run_id for _, run_id in (sorted(found)[:most] if len(self._first) > 1 else found)]

    def claim_first(
        self,
        connection: Connection,
        where: Mapping[str, Any],
        partition_key: str,
        most: int,
        since: datetime,
        owner: str,
        now: datetime,
    ) -> list[Claim]:
        """Claim the first runs of a lane."""
        if not self._words.returns:
            return self.by_id.claim(connection, self.first(connection, where, partition_key, most, since), owner, now)
        values = {**where, "partition_key": partition_key, "most": most, "since": since, "owner": owner, "at": now}
        claims = [row_to_claim(row) for row in connection.execute(self._claim_first, values)]
        return sorted(claims, key=lambda claim: (claim.available_at, claim.run_id))

    def poisoned(self, connection: Connection, where: Mapping[str, Any], most: int) -> dict[str, list[str]]:
        """The runs that were lost twice, by lane."""
        found: dict[str, list[str]] = {}
        for partition_key, run_id in connection.execute(self._poisoned, {**where, "most": most}):
            found.setdefault(partition_key, []).append(run_id)
        return found

    def within(self, connection: Connection, where: Mapping[str, Any], partition_key: str, most: int) -> list[Any]:
        """Due runs that are in this lane, locked."""
        values = {**where, "partition_key": partition_key, "most": most}
        return [row for statement in self._within for row in connection.execute(statement, values)]

    def assign(self, connection: Connection, run_ids: Sequence[str], partition_key: str) -> None:
        """Put runs into a lane."""
        connection.execute(self._place, {"ids": self._pack(run_ids), "partition_key": partition_key})

    def keys(
        self, connection: Connection, namespace: str, keys: Collection[str], lock: Literal["wait", "skip"] | None
    ) -> dict[str, str | None]:
        """The states of the keys that have a row. With `lock` they are locked: it says what to do about those that
        others have locked."""
        rows = connection.execute(self._keys[lock], {"ns": namespace, "keys": self._pack(sorted(keys))}) if keys else ()
        return {row[0]: row[1] for row in rows}

    def add_keys(self, connection: Connection, namespace: str, keys: Sequence[str], now: datetime) -> None:
        connection.execute(self._add_keys, {"ns": namespace, "new": orjson.dumps([*keys]).decode(), "at": now})

    def save(self, connection: Connection, namespace: str, key: str, state: str, now: datetime) -> None:
        connection.execute(self._save, {"ns": namespace, "key": key, "state": state, "at": now})

    def count_running(self, connection: Connection, namespace: str) -> tuple[Counter[str], datetime]:
        """How many runs with each key of a limit are at work, and the time."""
        values = {"ns": namespace} | self._time
        (_, _, moment), *rows = connection.execute(self._working, values)
        found = Counter[str]()
        for partition_key, count, _ in rows:
            for key in parse_limit_keys(partition_key):
                found[key] += count
        return found, self._clock.now() if self._binds_time else self._words.to_datetime(moment)

    def undo_claim(self, connection: Connection, run_ids: Sequence[str]) -> None:
        """Undo a claim in the same transaction. The runs are in no lane then."""
        connection.execute(self._give_back, {"ids": self._pack(run_ids)})

    def _pack(self, values: Sequence[str]) -> Any:
        return self._words.pack(values)
