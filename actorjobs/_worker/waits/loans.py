"""Start needed runs in one pool, as far as their depths allow."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from actorjobs._engine.pool import Pool
from actorjobs._model.claims import Claim
from actorjobs._model.wait_graph import HandlerWait, NeededRun, WaitGraph

LINGER_SECONDS = 10.0
"""The time for which an extra actor stays after it was last wanted, because starting one may be expensive."""
RUNS_PER_READ = 1000
RUNS_PER_CLAIM = 50
"""The minimum number of runs that a claim considers, because other workers may take some of them."""


class PoolLoans:
    """The loans of one pool's slots, based on the latest reads of the graph."""

    def __init__(self, pool: Pool, wake_in: Callable[[float], None]) -> None:
        """Create the loans. `wake_in` requests another read after some seconds on the runtime's clock."""
        self._pool = pool
        self._wake_in = wake_in
        self._depths = Counter[str]()
        self._due: dict[str, NeededRun] = {}
        """The needed runs that may be claimable. One read can serve many claims."""
        self._most_wanted = 0
        """The highest number of extra actors that was wanted since `_counted_since`."""
        self._counted_since = 0.0

    @property
    def is_active(self) -> bool:
        """Whether the pool has handlers that are waiting, or extra actors to retire."""
        return bool(self._pool.extra.actors) or any(occupant.awaited for occupant in self._pool.occupants)

    @property
    def may_lend(self) -> bool:
        """Whether a needed run could start in the slot of a waiting handler, and in no other."""
        load = self._pool.load
        if not load.waiting or load.is_stopping or load.is_paused or load.is_paused_for_candidate:
            return False
        usable = sum(not (actor.is_starting and actor.failed_starts) for actor in self._pool.regular.actors)
        return load.occupied >= usable and self._count_idle_slots() > 0

    def list_waits(self, per_handler: int | None = None) -> Iterator[HandlerWait]:
        """Yield the waits of the pool's handlers, oldest first."""
        for occupant in self._pool.occupants:
            if occupant.awaited:
                depth = self._pool.load.borrowed.get(occupant.claim.fence, 0)
                for run in (occupant.claim, *occupant.claim.followers):
                    for awaited_id in islice(occupant.awaited, per_handler):
                        yield HandlerWait(run.run_id, run.attempt, depth, awaited_id)

    def apply_known_depth(self, wait: HandlerWait) -> HandlerWait:
        """Account for the handlers above a wait on other workers, which a part of the graph lacks."""
        return wait._replace(depth=max(wait.depth, self._depths[wait.run_id]))

    def forget(self) -> None:
        """Drop the results of earlier reads."""
        self._depths = Counter[str]()
        self._due = {}

    def learn(self, graph: WaitGraph) -> None:
        """Add the results of a read."""
        pool = self._pool
        due: list[NeededRun] = []
        for run in graph.needed:
            if run.queue != pool.queue or run.job not in pool.jobs:
                continue
            if run.available_at > graph.now:
                self._wake_in((run.available_at - graph.now).total_seconds())
                break
            due.append(run)
        self._due |= {run.id: run for run in _take_first(due, RUNS_PER_READ)}
        self._depths |= {run_id: graph.depths[run_id] for run_id in (*self._due, *pool.load.claimed)}

    async def start_needed(self) -> bool:
        """Start needed runs, deepest first, and return whether there were any."""
        if not self.may_lend:
            return False
        pool = self._pool
        due = defaultdict[int, list[NeededRun]](list)
        for run in self._due.values():
            due[self._depths[run.id]].append(run)

        has_started = False
        by_depth = self._group_prefetched()
        for depth in sorted({*by_depth, *due} - {0}, reverse=True):
            prefetched = by_depth[depth]
            slots = self._provide(min(self._count_room(depth), len(prefetched) + len(due[depth])))
            if prefetched[:slots]:
                pool.move_to_extra(prefetched[:slots], depth)
                has_started = True
            if slots > len(prefetched):
                has_started |= await self._claim(due[depth], slots - len(prefetched), depth)
                by_depth = self._group_prefetched()  # Regular actors may have taken some during the claim.
        return has_started

    def _group_prefetched(self) -> defaultdict[int, list[Claim]]:
        by_depth = defaultdict[int, list[Claim]](list)
        for claim in self._pool.regular.mailbox.list_claims():
            by_depth[self._get_depth(claim)].append(claim)
        return by_depth

    async def _claim(self, runs: Sequence[NeededRun], slots: int, depth: int) -> bool:
        run_ids = [run.id for run in _take_first(runs, max(slots, RUNS_PER_CLAIM))]
        result = await self._pool.claim_for_extra(run_ids, slots, depth)

        if len(result.claims) < slots:  # The others cannot start now, so they need another read.
            for run in runs:
                del self._due[run.id]
            if result.next_due is not None:
                self._wake_in(result.next_due)
        for claim in result.claims:
            self._due.pop(claim.run_id, None)
        return bool(result.claims)

    def _get_depth(self, claim: Claim) -> int:
        return max(self._depths[run.run_id] for run in (claim, *claim.followers))

    def _count_idle_slots(self) -> int:
        """Return how many more handlers may execute, as opposed to waiting."""
        load = self._pool.load
        executing = load.busy - len(self._pool.regular.mailbox) - load.waiting - load.lent
        return load.concurrency - executing

    def _count_room(self, depth: int) -> int:
        """Return how many runs may start at a depth."""
        if not self.may_lend:
            return 0
        load = self._pool.load
        depths = dict(load.borrowed)
        for occupant in self._pool.occupants:
            fence = occupant.claim.fence
            if occupant.has_lent_slot:
                depths.pop(fence, None)  # Its code may never stop.
            else:
                depths[fence] = max(depths.get(fence, 0), self._get_depth(occupant.claim))
        as_deep = sum(other >= depth for other in depths.values())
        return max(min(load.concurrency - as_deep, self._count_idle_slots()), 0)

    def _provide(self, count: int) -> int:
        """Start extra actors until `count` have no claim, and return how many of those are ready.

        A run is claimed only for an actor that is ready, because its rate limits count the claim.
        """
        pool = self._pool
        wanted = len(pool.load.borrowed) + count
        if not pool.extra.actors:
            self._counted_since = time.monotonic()
        self._most_wanted = max(self._most_wanted, wanted)
        if wanted > len(pool.extra.actors):
            pool.scale_extra(wanted)
        return max(min(count, pool.free_extra_actors), 0)

    def retire_idle(self) -> None:
        """Retire the extra actors that have not been wanted for `LINGER_SECONDS`."""
        pool = self._pool
        now = time.monotonic()
        if pool.load.borrowed or now - self._counted_since < LINGER_SECONDS:
            return
        if self._most_wanted < len(pool.extra.actors):
            pool.scale_extra(self._most_wanted)
        self._most_wanted = 0
        self._counted_since = now


def _take_first(runs: Iterable[NeededRun], count: int) -> Iterator[NeededRun]:
    """Yield the first runs of each partition, so that one at its limit does not crowd out the others."""
    counts = Counter[str]()
    for run in runs:
        counts[run.partition_key] += 1
        if counts[run.partition_key] <= count:
            yield run
