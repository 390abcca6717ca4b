"""Remember which partitions of a queue wait for a limit, and until when.

This module does no I/O. Its times are monotonic seconds.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from actorjobs._jobs.limits.partition_key import PartitionKey

READ_BATCH_SIZE = 100


class Waitlist:
    """The known partitions of a queue. Each is either ready, or waits for one blocker.

    A *blocker* is an exhausted limit key, or the key of a partition whose first run costs
    more than its budget has left. Releasing a blocker too early only costs a claim.
    """

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._ready: list[str] = []
        """The sorted partitions that may have a run to start."""
        self._waiting: dict[str, list[str]] = {}
        """The partitions that wait for each blocker."""
        self._timers: list[tuple[float, str]] = []
        """A heap of the times at which to release blockers."""
        self._running: dict[str, int] = {}
        """The number of running runs of each blocker that the end of a run may release."""

    def __len__(self) -> int:
        return len(self._known)

    @property
    def waiting_count(self) -> int:
        return len(self._known) - len(self._ready)

    @property
    def ready_count(self) -> int:
        return len(self._ready)

    @property
    def next_release_at(self) -> float:
        return self._timers[0][0] if self._timers else math.inf

    @property
    def depends_on_running(self) -> bool:
        return bool(self._running)

    def add(self, partition_keys: Iterable[str]) -> None:
        """Make the partitions ready that are not known yet."""
        new = set(partition_keys) - self._known
        self._known |= new
        self._make_ready(list(new))

    def block(self, blocker: str, *, until: float | None, running: int | None = None) -> None:
        """Skip a blocker's partitions until a time, or until its number of running runs changes."""
        if blocker in self._waiting:
            return
        self._waiting[blocker] = []
        if until is not None:
            heapq.heappush(self._timers, (until, blocker))
        if running is not None:
            self._running[blocker] = running

    def release_due(self, now: float, running: Counter[str]) -> None:
        """Release the blockers whose time has come, or whose number of running runs has changed."""
        blockers = [key for key, count in self._running.items() if running[key] != count]
        while self.next_release_at <= now:
            blockers.append(heapq.heappop(self._timers)[1])
        self._release(blockers)

    def release_all(self) -> None:
        self._timers.clear()
        self._release(list(self._waiting))

    def read(
        self,
        find_first: Callable[[Sequence[str]], Mapping[str, Sequence[str]]],
        ranges: Sequence[tuple[str, str]],
        limit: int,
    ) -> dict[str, str]:
        """List the ready partitions as `ReadPartitions` does, and forget those that have no run."""
        found: dict[str, str] = {}
        for after, before in ranges:
            start = bisect_right(self._ready, after)
            while len(found) < limit:
                size = min(limit - len(found), READ_BATCH_SIZE)
                end = min(bisect_left(self._ready, before), start + size)
                if end <= start:
                    break
                blockers = {key: self._find_blocker(key) for key in self._ready[start:end]}
                first_runs = find_first([key for key, blocker in blockers.items() if blocker is None])
                ready: list[str] = []
                for key, blocker in blockers.items():
                    if blocker is not None:
                        self._waiting[blocker].append(key)
                    elif first_runs[key]:
                        found[key] = first_runs[key][0]
                        ready.append(key)
                    else:
                        self._known.remove(key)
                self._ready[start:end] = ready
                start += len(ready)
        return found

    def _find_blocker(self, partition_key: str) -> str | None:
        for key in (*PartitionKey.parse(partition_key).limit_keys, partition_key):
            if key in self._waiting:
                return key
        return None

    def _release(self, blockers: Iterable[str]) -> None:
        released: list[str] = []
        for blocker in blockers:
            released += self._waiting.pop(blocker, ())
            self._running.pop(blocker, None)
        self._make_ready(released)

    def _make_ready(self, partition_keys: Sequence[str]) -> None:
        if partition_keys:
            self._ready += partition_keys
            self._ready.sort()
