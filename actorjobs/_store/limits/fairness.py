"""Choose runs by priority and weighted fair queueing, within their limits."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush, nlargest
from operator import itemgetter
from typing import NamedTuple

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._store.limits.budgets import Budgets

MAX_FAIRNESS_KEYS = 10_000
MAX_HOLDER_IDS = 10_000


class Capacity(NamedTuple):
    """The number of runs that may start: in total, and per limit key."""

    total: int
    keys: Mapping[str, int]
    """The capacity of each limit key. Keys that are not listed are unlimited."""

    def for_partition(self, partition_key: str) -> int:
        """Return the lowest capacity among a partition's limit keys and the total."""
        capacity = self.total
        for key in PartitionKey.parse(partition_key).limit_keys:
            if key in self.keys:
                capacity = min(capacity, self.keys[key])
        return capacity


class Choice(NamedTuple):
    """The chosen runs in order, and the virtual times that result."""

    run_ids: list[str]
    virtual_time: float
    fairness_times: dict[str, float]
    """The new virtual time of each fairness key that was served."""
    holder_ids: Collection[str] = ()
    """The runs that had their turn, but are waiting for a budget."""


@dataclass(slots=True)
class FairQueueState:
    """The share of this process's claims that each fairness key of a queue has had.

    A key's virtual time advances by `1 / weight` per claimed run.
    """

    weight: Callable[[str], float] = lambda _fairness_key: 1.0
    virtual_time: float = 0.0
    fairness_times: dict[str, float] = field(default_factory=dict[str, float])
    holder_ids: set[str] = field(default_factory=set[str])
    """The runs that keep their turn while they wait for a budget, or new keys would keep overtaking them."""

    def get_virtual_time(self, fairness_key: str) -> float:
        # A new or idle key starts at the current virtual time, or it would starve the others.
        return max(self.fairness_times.get(fairness_key, 0.0), self.virtual_time)

    def record(self, choice: Choice) -> None:
        self.virtual_time = choice.virtual_time
        self.fairness_times |= choice.fairness_times
        if len(self.fairness_times) > MAX_FAIRNESS_KEYS:
            # Keys that are each served once never advance the virtual time, so all of them may have a lead.
            latest = nlargest(MAX_FAIRNESS_KEYS // 2, self.fairness_times.items(), key=itemgetter(1))
            self.fairness_times = {fairness_key: time for fairness_key, time in latest if time > self.virtual_time}
        if len(self.holder_ids) > MAX_HOLDER_IDS:  # Runs that were canceled or claimed elsewhere accumulate.
            self.holder_ids.clear()
        self.holder_ids.update(choice.holder_ids)
        self.holder_ids.difference_update(choice.run_ids)


def choose(
    candidates: Mapping[str, Sequence[str]], capacity: Capacity, state: FairQueueState, budgets: Budgets | None = None
) -> Choice:
    """Choose runs from each partition's candidates, and spend their costs from `budgets`.

    The highest priority goes first, then a run that has kept its turn, then the least
    served fairness key, then the oldest run. A queue without `fair_by` has a single
    fairness key.
    """
    # A run is its negated priority, ID, and partition key. The best run of a fairness key is last.
    waiting: dict[str, list[tuple[int, str, str]]] = {}
    for partition_key, run_ids in candidates.items():
        parsed = PartitionKey.parse(partition_key)
        runs = waiting.setdefault(parsed.fairness_key or "", [])
        runs.extend((-parsed.priority, run_id, partition_key) for run_id in run_ids)

    def build_entry(fairness_key: str, time: float) -> tuple[int, bool, float, str, str]:
        rank, run_id, _ = waiting[fairness_key][-1]
        return rank, run_id not in state.holder_ids, time, run_id, fairness_key

    # The heap has one entry per fairness key, for its best run.
    heap: list[tuple[int, bool, float, str, str]] = []
    for fairness_key, runs in waiting.items():
        if runs:
            runs.sort(reverse=True)
            heap.append(build_entry(fairness_key, state.get_virtual_time(fairness_key)))
    heapify(heap)

    remaining = dict(capacity.keys)
    chosen: list[str] = []
    virtual_time = state.virtual_time
    fairness_times: dict[str, float] = {}
    while heap and len(chosen) < capacity.total:
        _, _, time, _, fairness_key = heappop(heap)
        _, run_id, partition_key = waiting[fairness_key].pop()
        keys = [key for key in PartitionKey.parse(partition_key).limit_keys if key in remaining]
        has_capacity = all(remaining[key] > 0 for key in keys)
        if has_capacity and (budgets is None or budgets.spend(run_id, partition_key)):
            chosen.append(run_id)
            for key in keys:
                remaining[key] -= 1
            virtual_time = time
            time += 1 / state.weight(fairness_key)
            fairness_times[fairness_key] = time
        if waiting[fairness_key]:
            heappush(heap, build_entry(fairness_key, time))
    return Choice(chosen, virtual_time, fairness_times, () if budgets is None else budgets.holder_ids)
