"""The statements that claim from lanes. They are the same on all databases, but for a few words."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal

import orjson
from sqlalchemy import Connection, TextClause

from actorjobs._jobs.partitions import keys_in
from actorjobs._model.claims import Claim, ClaimRequest
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.schema.tables import HAS_STEPS_SQL, WAITING_DIGEST, WAITING_SQL
from actorjobs._store.sql.claim_by_id import START_SQL, ClaimById
from actorjobs._store.sql.rows import CLAIMED_SQL, claim_of
from actorjobs._store.sql.syntax import Words, statement
from actorjobs._support.clock import Clock

ENTRIES_AT_ONCE: Final = 500
MOST_READS: Final = 10


_NEXT_LANES: Final = {
    "by row": """
WITH RECURSIVE found (id, lane, number) AS (
  SELECT id, lane, 1 FROM (
    SELECT id, lane FROM {due} WHERE {where} AND lane > :after AND lane < :before AND {claimable}
    ORDER BY lane, priority, available_at LIMIT 1) first
  UNION ALL
  SELECT following.id, following.lane, number + 1 FROM found CROSS JOIN LATERAL (
    SELECT id, lane FROM {due} WHERE {where} AND lane > found.lane AND lane < :before AND {claimable}
    ORDER BY lane, priority, available_at LIMIT 1) following
  WHERE number < :most)
SELECT lane, id FROM found ORDER BY number""",
    "by value": """
WITH RECURSIVE found (run_id, number) AS (
  SELECT (SELECT id FROM {due} WHERE {where} AND lane > :after AND lane < :before AND {claimable}
    ORDER BY lane, priority, available_at LIMIT 1), 1
  UNION ALL
  SELECT (SELECT id FROM {due} WHERE {where} AND lane > (SELECT lane FROM actorjobs_runs WHERE id = run_id)
    AND lane < :before AND {claimable} ORDER BY lane, priority, available_at LIMIT 1), number + 1
  FROM found WHERE run_id IS NOT NULL AND number < :most)
SELECT lane, id FROM found JOIN actorjobs_runs ON id = run_id ORDER BY number""",
    "never": """
SELECT lane, id FROM {due} WHERE {where} AND lane > :after AND lane < :before AND {claimable}
ORDER BY lane, priority, available_at LIMIT :most""",
}
"""Lanes with the first run of each that can be claimed. The first two read one entry of the index for each lane, the
last one reads the runs in order."""


WORKING_SQL: Final = """FROM actorjobs_runs
WHERE claimed_by IN (SELECT id FROM actorjobs_workers WHERE namespace = :ns) AND state = 'running' AND lane <> ''
GROUP BY lane"""
"""The runs with limits that are at work, by lane."""


class LaneSql:
    """The statements for one database. Times are its own, except under a virtual clock."""

    def __init__(self, words: Words, clock: Clock) -> None:
        self._words = words
        self._clock = clock
        self.by_id = ClaimById(words)
        now = ":now" if clock.is_virtual else words.now
        self._binds_time = now == ":now"
        due = f"actorjobs_runs {words.by_index.format('actorjobs_runs_due')}"
        skipping = words.skip_locked
        # By an expression: PostgreSQL would read all keys to have them in the order of the index.
        in_order = "ORDER BY concat(name, '')" if words.locks else ""
        mine = "namespace = :ns AND queue = :queue"
        is_free = f"""available_at <= {now} AND (expires_at IS NULL OR expires_at > {now})
  AND cancel_requested_at IS NULL AND {self._in_list("job", "jobs")} AND (version = 1 OR version <= {words.version})
  AND NOT EXISTS (SELECT 1 FROM actorjobs_queues q WHERE q.namespace = :ns AND q.name = :queue AND q.is_paused)"""
        claimable = f"losses < 2 AND {is_free}"
        self._lanes = [
            self._text(_NEXT_LANES[words.seeks].format(due=due, where=f"{mine} AND {waiting}", claimable=claimable))
            for waiting in words.is_waiting
        ]
        self._first = [
            self._text(f"""
SELECT available_at, id FROM {due} WHERE {mine} AND {waiting} AND lane = :lane AND available_at >= :since
  AND {claimable}
ORDER BY priority, available_at LIMIT :most""")
            for waiting in words.is_waiting
        ]
        self._claim_first = self._text(f"""
{START_SQL} WHERE id = ANY (ARRAY(
  SELECT id FROM {due} WHERE {mine} AND {words.is_waiting[0]} AND lane = :lane AND available_at >= :since
    AND {claimable}
  ORDER BY priority, available_at LIMIT :most {skipping}))
RETURNING {CLAIMED_SQL}""")
        self._poisoned = self._text(f"""
SELECT lane, id FROM actorjobs_runs {words.by_index.format("actorjobs_runs_poison")}
WHERE {mine} AND losses >= 2 AND {WAITING_SQL} AND lane <> '' AND {is_free}
ORDER BY lane, available_at LIMIT :most""")
        self._within = [
            self._text(f"""
SELECT id, job, version, tenant, priority, payload, {HAS_STEPS_SQL} AS has_steps FROM {due}
WHERE {mine} AND {waiting} AND lane = :lane AND priority IN (0, 1, 2, 3, 4, 5, 6, 7, 8, 9) AND available_at <= {now}
  AND {self._in_list("job", "jobs")}
LIMIT :most {skipping}""")
            for waiting in words.is_waiting
        ]
        self._place = self._text(f"UPDATE actorjobs_runs SET lane = :lane WHERE {self._in_list('id', 'ids')}")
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
SELECT '' AS lane, 0 AS runs, {now} AS now
UNION ALL SELECT lane, count(*), NULL {WORKING_SQL}""")
        self._give_back = self._text(f"""
UPDATE actorjobs_runs SET state = CASE WHEN attempt > 1 THEN 'retrying' ELSE 'queued' END, attempt = attempt - 1,
  lane = '', unique_digest = {WAITING_DIGEST} WHERE {self._in_list("id", "ids")}""")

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

    def lanes(
        self, connection: Connection, where: Mapping[str, Any], after: str, before: str, most: int
    ) -> dict[str, str]:
        """The lanes between `after` and `before` in which runs can be claimed, in order, with the first run of each: at
        most `most`. On MySQL there may be fewer if a lane has thousands of runs, because it has to read them all."""
        if self._words.seeks != "never":
            rows = connection.execute(self._lanes[0], {**where, "after": after, "before": before, "most": most})
            return {row[0]: row[1] for row in rows}
        found: dict[str, str] = {}
        for query in self._lanes:
            reached, lanes = after, dict[str, str]()
            for _ in range(MOST_READS):
                values = {**where, "after": reached, "before": before, "most": ENTRIES_AT_ONCE}
                entries = [*connection.execute(query, values)]
                for lane, run_id in entries:
                    lanes.setdefault(lane, run_id)
                if len(entries) < ENTRIES_AT_ONCE or len(lanes) >= most:
                    break
                reached = entries[-1][0]
            found |= {lane: min(run_id, found.get(lane, run_id)) for lane, run_id in lanes.items()}
        return dict(sorted(found.items())[:most])

    def first(
        self, connection: Connection, where: Mapping[str, Any], lane: str, most: int, since: datetime = EPOCH
    ) -> list[str]:
        """The first runs of a lane that are due since then."""
        values = {**where, "lane": lane, "most": most, "since": since}
        found = [row for statement in self._first for row in connection.execute(statement, values)]
        return [run_id for _, run_id in (sorted(found)[:most] if len(self._first) > 1 else found)]

    def claim_first(
        self,
        connection: Connection,
        where: Mapping[str, Any],
        lane: str,
        most: int,
        since: datetime,
        owner: str,
        now: datetime,
    ) -> list[Claim]:
        """Claim the first runs of a lane."""
        if not self._words.returns:
            return self.by_id.claim(connection, self.first(connection, where, lane, most, since), owner, now)
        values = {**where, "lane": lane, "most": most, "since": since, "owner": owner, "at": now}
        claims = [claim_of(row) for row in connection.execute(self._claim_first, values)]
        return sorted(claims, key=lambda claim: (claim.available_at, claim.run_id))

    def poisoned(self, connection: Connection, where: Mapping[str, Any], most: int) -> dict[str, list[str]]:
        """The runs that were lost twice, by lane."""
        found: dict[str, list[str]] = {}
        for lane, run_id in connection.execute(self._poisoned, {**where, "most": most}):
            found.setdefault(lane, []).append(run_id)
        return found

    def within(self, connection: Connection, where: Mapping[str, Any], lane: str, most: int) -> list[Any]:
        """Due runs that are in this lane, locked."""
        values = {**where, "lane": lane, "most": most}
        return [row for statement in self._within for row in connection.execute(statement, values)]

    def place(self, connection: Connection, run_ids: Sequence[str], lane: str) -> None:
        """Put runs into a lane."""
        connection.execute(self._place, {"ids": self._pack(run_ids), "lane": lane})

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

    def working(self, connection: Connection, namespace: str) -> tuple[Counter[str], datetime]:
        """How many runs with each key of a limit are at work, and the time."""
        values = {"ns": namespace} | self._time
        (_, _, moment), *rows = connection.execute(self._working, values)
        found = Counter[str]()
        for lane, count, _ in rows:
            for key in keys_in(lane):
                found[key] += count
        return found, self._clock.now() if self._binds_time else self._words.to_datetime(moment)

    def give_back(self, connection: Connection, run_ids: Sequence[str]) -> None:
        """Undo a claim in the same transaction. The runs are in no lane then."""
        connection.execute(self._give_back, {"ids": self._pack(run_ids)})

    def _pack(self, values: Sequence[str]) -> Any:
        return self._words.pack(values)
