"""Choose runs by priority and weighted fair queueing, within the capacity of their keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from actorjobs._jobs.partitions import parse_fairness_key, parse_limit_keys

MAX_SHARES = 10_000


class Capacity(NamedTuple):
    """The number of runs that may start: in total, and per limit key."""

    total: int
    keys: Mapping[str, int]
    """A key that is not listed is unlimited."""

    def for_partition(self, partition_key: str) -> int:
        return min([self.total, *(self.keys[key] for key in parse_limit_keys(partition_key) if key in self.keys)])


class Choice(NamedTuple):
    """The chosen runs in order, and the virtual times that result."""

    run_ids: list[str]
    virtual_time: float
    fairness_times: dict[str, float]
    """The new virtual time of each share that was served."""


@dataclass(slots=True)
class FairQueueState:
    """The service that each share of a queue has received from this process.

    A share's virtual time advances by `1 / weight` per claimed run.
    """

    weight: Callable[[str], float] = lambda _share: 1.0
    virtual_time: float = 0.0
    fairness_times: dict[str, float] = field(default_factory=dict[str, float])

    def time_of(self, share: str) -> float:
        # A new or idle share starts at the present, or it would starve the others.
        return max(self.fairness_times.get(share, 0.0), self.virtual_time)

    def record(self, choice: Choice) -> None:
        self.virtual_time = choice.virtual_time
        self.fairness_times |= choice.fairness_times
        if len(self.fairness_times) > MAX_SHARES:
            self.fairness_times = {
                share: time for share, time in self.fairness_times.items() if time > self.virtual_time
            }


def choose(candidates: Mapping[str, Sequence[str]], capacity: Capacity, shares: FairQueueState) -> Choice:
    """Choose among run ids by lane, without changing any argument.

    The highest priority goes first, then the least served share, then the oldest run.
    A queue without `fair_by` has a single share.
    """
    waiting: dict[str, list[tuple[str, str, str]]] = {}
    for partition_key, run_ids in candidates.items():
        priority = partition_key[0]
        waiting.setdefault(parse_fairness_key(partition_key), []).extend(
            (priority, run_id, partition_key) for run_id in run_ids
        )
    for runs in waiting.values():
        runs.sort(reverse=True)
    heap = [(runs[-1][0], shares.time_of(share), share) for share, runs in waiting.items() if runs]
    heapify(heap)

    remaining = dict(capacity.keys)
    chosen: list[str] = []
    virtual_time = shares.virtual_time
    fairness_times: dict[str, float] = {}
    while heap and len(chosen) < capacity.total:
        _, time, share = heappop(heap)
        _, run_id, partition_key = waiting[share].pop()
        keys = [key for key in parse_limit_keys(partition_key) if key in remaining]
        if all(remaining[key] > 0 for key in keys):
            chosen.append(run_id)
            for key in keys:
                remaining[key] -= 1
            virtual_time = time
            time += 1 / shares.weight(share)
            fairness_times[share] = time
        if waiting[share]:
            heappush(heap, (waiting[share][-1][0], time, share))
    return Choice(chosen, virtual_time, fairness_times)
