"""Track a worker's position among the partitions of a queue."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TypeAlias

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.claims import Claim
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.sql.scan_cursor import FULL_SCAN_INTERVAL, SLACK

MAX_PARTITIONS = 1000
HOT_PARTITION_THRESHOLD = 20
"""The number of runs that one claim must take from a partition to make it hot.

See `PartitionCursor.hot`.
"""
UNREAD = ""
"""The placeholder for the first run of the hot partition, which the scan skips."""

Candidates: TypeAlias = dict[str, list[str]]
"""The IDs of the first due runs, by partition key."""
ReadPartitions: TypeAlias = Callable[[Sequence[tuple[str, str]], int], Mapping[str, str]]
"""A function `(ranges, limit)` that lists partitions with their first runs.

The ranges are read in order, and their bounds are exclusive.
"""


class PartitionCursor:
    """A round-robin scan over more partitions than one claim can read.

    Partition keys sort by priority. Each scan starts with the higher priorities and
    then resumes where the previous scan stopped.
    """

    def __init__(self) -> None:
        self.hot = ""
        """The partition from which the last claim took the most runs.

        The scan skips it, and its runs are read starting at `since()`. See `ScanCursor`
        for the reason.
        """
        self._hot_since = EPOCH
        self._hot_until = 0.0
        self._position = ""
        """The last partition of a truncated scan, or "" after a complete scan."""
        self._round_start = ""
        """The position of the last successful claim.

        If the scan returns to this position without a claim, no run can start.
        """
        self._has_wrapped = False
        """Whether the scan has wrapped around since `_round_start`."""
        self._misses = 0
        """The number of consecutive empty claims. Each one doubles the scan size."""

    def expire_hot_partition(self) -> None:
        if time.monotonic() >= self._hot_until:
            self.hot = ""

    def since(self, partition_key: str) -> datetime:
        """Return the due time from which to read the runs of a partition."""
        return self._hot_since if partition_key == self.hot else EPOCH

    def next(self, limit: int, read: ReadPartitions) -> Candidates:
        """Scan the next partitions for a claim of `limit` runs.

        The hot partition is included with `UNREAD` instead of its first run.
        """
        size = min((limit + 10) << self._misses, MAX_PARTITIONS)
        end_of_all = PartitionKey.end_of_priority(0)
        ranges = [("", end_of_all)]
        start = ""
        if self._position:
            priority = PartitionKey.parse(self._position).priority
            start = PartitionKey.end_of_priority(priority + 1)
            end = PartitionKey.end_of_priority(priority)
            ranges = [("", start), (self._position, end), (start, self._position + "\x01"), (end, end_of_all)]
        if self.hot:
            ranges = _exclude(self.hot, ranges)
        partitions = read(ranges, size)
        last = list(partitions)[-1] if len(partitions) >= size else ""
        for after, before in ranges:
            self._has_wrapped |= start <= after < self._position
            if after < last < before:
                break
        self._position = last
        candidates: Candidates = {}
        if self.hot:
            candidates[self.hot] = [UNREAD]
        for partition_key, run_id in partitions.items():
            candidates[partition_key] = [run_id]
        return candidates

    def record(self, claims: Sequence[Claim]) -> None:
        """Record the result of a claim, which may be empty."""
        if not claims:
            self._misses = min(self._misses + 1, 10)
            return
        self._misses = 0
        self.start_round()
        [(partition_key, count)] = Counter(claim.partition_key for claim in claims).most_common(1)
        if count >= HOT_PARTITION_THRESHOLD:
            if self.hot != partition_key:
                self.hot = partition_key
                self._hot_until = time.monotonic() + FULL_SCAN_INTERVAL
            latest = max(claim.available_at for claim in claims if claim.partition_key == partition_key)
            self._hot_since = latest - SLACK

    def finish_round(self, capacity: Mapping[str, int], *, tried_hot_partition: bool) -> bool:
        """Advance after an empty claim, and return `True` if every run was considered.

        The hot partition is only partly read, so an empty claim that tried it does not
        prove that no run can start.
        """
        self._position = _skip_exhausted(self._position, capacity)
        is_complete = not self._position or (self._has_wrapped and self._position >= self._round_start)
        if not is_complete or tried_hot_partition:
            self.hot = ""
            return False
        self.start_round()
        return True

    def start_round(self) -> None:
        """Require every partition to be scanned again before the round is complete."""
        self._round_start = self._position
        self._has_wrapped = False


def _exclude(partition_key: str, ranges: Sequence[tuple[str, str]]) -> list[tuple[str, str]]:
    """Split the range that contains a partition, so that it excludes that partition."""
    parts: list[tuple[str, str]] = []
    for after, before in ranges:
        if after < partition_key < before:
            parts += [(after, partition_key), (partition_key, before)]
        else:
            parts.append((after, before))
    return parts


def _skip_exhausted(partition_key: str, capacity: Mapping[str, int]) -> str:
    """Return a position past the partitions that are blocked by an exhausted key.

    These are the partitions whose keys match `partition_key` up to and including its
    first exhausted limit key.
    """
    parsed = PartitionKey.parse(partition_key)
    for key in parsed.limit_keys:
        if capacity.get(key) == 0:
            return parsed.end_of(key)
    return partition_key
