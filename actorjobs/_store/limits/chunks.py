"""Claim the runs of a chunk together.

Runs that may share a call share a partition. They wait there, unclaimed, until the chunk
is full or its oldest run has waited long enough. Filling a chunk therefore occupies no
actor, and idle actors do not split it between them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from sqlalchemy import Connection

from actorjobs._jobs.options.chunk import Chunk
from actorjobs._jobs.partitions import parse_limit_keys
from actorjobs._model.claims import Claim
from actorjobs._store.limits.statements import ChunkRow, PartitionSql

MAX_CHUNK_LENGTH: Final = 16 * 1024 * 1024
"""The maximum total length of a chunk's stored payloads."""


class ChunkClaimer:
    """The chunk operations of one claim transaction."""

    def __init__(self, sql: PartitionSql, connection: Connection, where: Mapping[str, Any], now: datetime) -> None:
        self._sql = sql
        self._connection = connection
        self._where = where
        self._now = now

    def find_filling(self, chunks: Mapping[str, Chunk], candidates: Mapping[str, Sequence[str]]) -> dict[str, float]:
        """Return the seconds left to wait for each partition whose chunk is not ready."""
        oldest = {candidates[key][0]: key for key, chunk in chunks.items() if chunk.wait}
        filling: dict[str, float] = {}
        for run_id, available_at in self._sql.due_times(self._connection, list(oldest)).items():
            key = oldest[run_id]
            size = chunks[key].size
            remaining = chunks[key].wait - (self._now - available_at).total_seconds()
            if remaining > 0 and len(self._sql.first(self._connection, self._where, key, size)) < size:
                filling[key] = remaining
        return filling

    def claim(self, partition_key: str, chunk: Chunk, owner: str) -> Claim | None:
        """Claim a partition's next chunk, or return `None` if other workers have it."""
        run_ids = select_members(self._sql.lock_chunk(self._connection, self._where, partition_key, chunk.size))
        claims = {claim.run_id: claim for claim in self._sql.by_id.claim(self._connection, run_ids, owner, self._now)}
        if not claims:
            return None
        first, *followers = (claims[run_id] for run_id in run_ids)
        # Limits count calls, so only the first run stays in the partition.
        if followers and parse_limit_keys(partition_key):
            self._sql.assign(self._connection, run_ids[1:], "")
        return replace(first, followers=tuple(replace(claim, partition_key="") for claim in followers))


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
