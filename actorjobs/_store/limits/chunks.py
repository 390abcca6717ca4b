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
from actorjobs._jobs.partition_key import PartitionKey
from actorjobs._model.claims import Claim
from actorjobs._store.limits.statements import ChunkRow, PartitionSql

MAX_CHUNK_LENGTH: Final = 16 * 1024 * 1024
"""The maximum total length of a chunk's stored payloads."""
MAX_CHUNKS: Final = 100
"""The maximum number of chunks per claim, which bounds the size of its statements."""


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
        waits = {
            run_id: chunks[oldest[run_id]].wait - (self._now - available_at).total_seconds()
            for run_id, available_at in self._sql.due_times(self._connection, list(oldest)).items()
        }
        sizes = {run_id: chunks[oldest[run_id]].size for run_id, seconds in waits.items() if seconds > 0}
        full = self._sql.find_full(self._connection, self._where, sizes)
        return {oldest[run_id]: waits[run_id] for run_id in sizes.keys() - full}

    def claim(self, chunks: Mapping[str, Chunk], owner: str) -> dict[str, Claim]:
        """Claim the next chunk of each partition, unless other workers have it."""
        locked = self._sql.lock_chunks(
            self._connection, self._where, {key: chunk.size for key, chunk in chunks.items()}
        )
        members = {key: select_members(rows) for key, rows in locked.items() if rows}
        run_ids = [run_id for ids in members.values() for run_id in ids]
        claims = {claim.run_id: claim for claim in self._sql.by_id.claim(self._connection, run_ids, owner, self._now)}
        # Limits count calls, so only the first run stays in the partition.
        uncounted = [run_id for key, ids in members.items() if PartitionKey.parse(key).limit_keys for run_id in ids[1:]]
        self._sql.assign(self._connection, dict.fromkeys(uncounted, ""))
        return {
            key: replace(claims[first], followers=tuple(replace(claims[run_id], partition_key="") for run_id in others))
            for key, (first, *others) in members.items()
        }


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
