"""Claim the runs of a chunk together.

Runs that may share a call share a partition. They wait there, unclaimed, until the chunk
is full or its oldest run has waited long enough. Filling a chunk therefore occupies no
actor, and idle actors do not split it between them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._jobs.options.chunks import Chunk
from actorjobs._model.claims import Claim
from actorjobs._store.limits.placement import set_partition_keys
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.sql.dialect import Dialect
from actorjobs._store.sql.limits import ChunkRow

MAX_CHUNK_LENGTH: Final = 16 * 1024 * 1024
"""The maximum total length of a chunk's stored payloads."""
MAX_CHUNKS: Final = 100
"""The maximum number of chunks per claim, which bounds the size of its statements."""


class ChunkClaimer:
    """The chunk operations of one claim transaction."""

    def __init__(self, dialect: Dialect, connection: TextConnection, where: Values, now: datetime) -> None:
        self._dialect = dialect
        self._sql = dialect.partition_sql
        self._connection = connection
        self._where = where
        self._now = now

    def find_filling(self, chunks: Mapping[str, Chunk], candidates: Mapping[str, Sequence[str]]) -> dict[str, float]:
        """Return the seconds left to wait for each partition whose chunk is not ready."""
        oldest = {candidates[key][0]: key for key, chunk in chunks.items() if chunk.wait}
        seconds_left: dict[str, float] = {}
        sizes: dict[str, int] = {}
        for run_id, available_at in self._sql.read_due_times(self._connection, list(oldest)).items():
            chunk = chunks[oldest[run_id]]
            seconds = chunk.wait - (self._now - available_at).total_seconds()
            if seconds > 0:
                seconds_left[run_id] = seconds
                sizes[run_id] = chunk.size
        full = self._sql.find_full(self._connection, self._where, sizes)
        return {oldest[run_id]: seconds_left[run_id] for run_id in sizes.keys() - full}

    def claim(self, chunks: Mapping[str, Chunk], owner: str) -> dict[str, Claim]:
        """Claim the next chunk of each partition, unless other workers have it."""
        sizes = {key: chunk.size for key, chunk in chunks.items()}
        locked = self._sql.lock_chunks(self._connection, self._where, sizes)
        members = {key: select_members(rows) for key, rows in locked.items() if rows}
        run_ids = [run_id for ids in members.values() for run_id in ids]
        claims = {claim.run_id: claim for claim in self._sql.by_id.claim(self._connection, run_ids, owner, self._now)}

        leaders: dict[str, Claim] = {}
        uncounted: list[str] = []
        for key, (first, *others) in members.items():
            followers = tuple(replace(claims[run_id], partition_key="") for run_id in others)
            leaders[key] = replace(claims[first], followers=followers)
            if PartitionKey.parse(key).limit_keys:
                uncounted += others  # Limits count calls, so only the first run stays in the partition.
        set_partition_keys(self._dialect, self._connection, dict.fromkeys(uncounted, ""))
        return leaders


def select_members(rows: Sequence[ChunkRow]) -> list[str]:
    """Return the IDs of the first run and of the runs that may share its call.

    A run with lost attempts may be the reason that a call failed, so it goes alone.
    """
    if not rows or rows[0].lost_attempts:
        return [row.run_id for row in rows[:1]]
    run_ids: list[str] = []
    length = 0
    for row in rows:
        if not row.lost_attempts and row.timeout == rows[0].timeout:
            length += row.length
            if run_ids and length > MAX_CHUNK_LENGTH:
                break
            run_ids.append(row.run_id)
    return run_ids
