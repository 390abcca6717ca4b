"""Claim due runs for the free slots of a pool.

Each pool has one fetcher, which repeats three steps:

1. Wait until the pool has free slots (`Load.free_slots`).
2. Claim up to that many runs from the store, and pass them to the pool.
3. If there were fewer runs than slots, wait for a notification or the next due time.

A notification only ends the wait. Runs always come from the store, so a lost or duplicate
notification cannot lose or duplicate a run.

The invariant is that every claimed run reaches the pool or is released. Stopping therefore
interrupts only the waits (`task.idle`), never a claim. A claim that fails may still have
committed, so the next claim first releases any such *orphans*.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from actorjobs._engine.extensions import ClaimStrategy
from actorjobs._engine.poison import PoisonCandidates
from actorjobs._engine.services import Services
from actorjobs._model.claims import Claim, ClaimDue, ClaimRequest, ClaimResult, Fence, release_claim
from actorjobs._tasks import Background, ErrorLog

logger = logging.getLogger("actorjobs.worker")

NO_LEASE_RETRY_DELAY = 0.25
CLAIM_RETRY_DELAY = 1.0
RELEASE_TIMEOUT = 1.0
"""Seconds that a claim waits for earlier releases, whose runs a transaction may have locked."""

PREFETCH_THRESHOLD_SECONDS = 0.05
"""The average run duration below which a pool prefetches one run per actor.

Without prefetching, each actor would wait for a commit after every run.
"""
DEEP_PREFETCH_THRESHOLD_SECONDS = 0.005
"""The average run duration below which a pool prefetches six runs per actor.

A crash uses up no attempt of a prefetched run, and counts at most once toward making it
poison, because every later loss needs a recorded start (`is_charged`).
"""
MAX_DEEP_PREFETCH = 60
"""The limit on deep prefetching, unless claims are expensive. Larger claims save little per run."""

INITIAL_AVERAGE_SECONDS = 1.0
"""The average run duration to assume until the first run has finished."""

CANDIDATE_CHECK_INTERVAL = 5.0
"""Seconds between checks for poison candidates while a queue has a backlog."""


class Load:
    """The run and actor counters of a pool. Set `changed` after every update."""

    def __init__(self, concurrency: int) -> None:
        self.concurrency = concurrency
        self.lent = 0
        """The number of slots given up by code that should have stopped. See `SlotLoan`."""
        self.waiting = 0
        """The number of handlers that hold a slot while they wait for other runs."""
        self.borrowed: dict[Fence, int] = {}
        """The `busy` runs that belong to extra actors, each with the depth at which it started."""
        self.is_paused = False
        self.is_stopping = False
        """Whether the pool has stopped claiming runs in order to shut down."""
        self.is_paused_for_candidate = False
        """Whether the pool has stopped claiming runs for a poison candidate."""
        self.is_claiming = False
        self.claimed: dict[str, int] = {}
        """The attempt number of each claimed run that is not settled yet, by run ID."""
        self.has_expensive_claims = False
        """See `ClaimStrategy.is_expensive`."""
        self.ready = 0
        """The number of actors that can perform runs."""
        self.busy = 0
        """The number of runs that are running or waiting for an actor, without followers."""
        self.settling = 0
        """The number of finished attempts that are not settled yet."""
        self.settled = 0
        self.failed = 0
        """The number of attempts that finished with an error."""
        self.average_seconds = INITIAL_AVERAGE_SECONDS
        """The moving average of a run's duration."""
        self.changed = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self.occupied >= self.concurrency + self.lent

    @property
    def occupied(self) -> int:
        """The number of slots in use. A waiting handler shares its slot with a borrower."""
        return self.busy - min(len(self.borrowed), self.waiting)

    @property
    def in_flight(self) -> int:
        """The number of claimed runs that are not settled yet."""
        return self.busy + self.settling

    @property
    def has_short_runs(self) -> bool:
        """Whether runs finish so quickly that the pool prefetches."""
        return self.average_seconds < PREFETCH_THRESHOLD_SECONDS

    async def free_slots(self) -> int:
        """Wait until the pool may claim more runs, and return how many.

        To apply backpressure, fewer runs are claimed while pending settlements
        outnumber the actors.
        """
        while True:
            actors = min(self.concurrency + self.lent, self.ready)
            excess_settlements = max(self.settling - self.concurrency, 0)
            free = actors + self._count_prefetch(actors) - self.occupied - excess_settlements
            if free > 0 and not (self.is_paused or self.is_paused_for_candidate):
                return free
            self.changed.clear()
            await self.changed.wait()

    def _count_prefetch(self, actors: int) -> int:
        if self.average_seconds >= DEEP_PREFETCH_THRESHOLD_SECONDS:
            return actors if self.has_short_runs else 0
        if self.has_expensive_claims:
            return 6 * actors
        return max(actors, min(6 * actors, MAX_DEEP_PREFETCH))


@dataclass(eq=False, repr=False)
class Fetcher:
    """The task that claims runs for a pool's free slots."""

    services: Services
    queue: str
    jobs: Mapping[str, int]
    """The latest version of each registered job."""
    load: Load
    start_runs: Callable[[Sequence[Claim]], None]
    strategy: ClaimStrategy
    claim_due: ClaimDue
    candidates: PoisonCandidates
    owner: Callable[[], str | None]
    """A function that returns `None` while this worker has no valid lease."""

    def __post_init__(self) -> None:
        self._may_have_orphans = False
        self._claim_lock = asyncio.Lock()
        self._releases: list[asyncio.Future[Any]] = []
        self._check_candidates_at = math.inf
        self.is_postponed = False
        """Whether the last claim left due runs that it will take within a minute."""
        self.task = Background(name=f"fetcher for {self.queue}", work=self._fetch)
        self._log = ErrorLog(
            logger,
            failed=f"Queue {self.queue}: cannot claim runs",
            recovered=f"Queue {self.queue}: claiming runs again",
        )

    @property
    def last_error(self) -> str | None:
        """The reason that claims are currently failing, or `None`."""
        if self._log.last_error is None:
            return None
        return f"Cannot claim runs: {self._log.last_error}"

    async def stop(self) -> None:
        """Stop claiming. Runs from a claim that is in flight still go to the pool."""
        self.load.is_stopping = True
        self.candidates.changed.set()
        self.task.retire()
        await self.task.wait_stopped()
        # `claim_by_id` runs in another task, which may have sent its claim just before `is_stopping` was set.
        # Without this wait, its runs could arrive after the pool has stopped, and stay claimed until a rescue.
        await self.wait_for_claim()

    async def wait_for_claim(self) -> None:
        """Wait for the end of any claim that is in flight."""
        async with self._claim_lock:
            pass

    async def claim_by_id(self, run_ids: Sequence[str], slots: int) -> ClaimResult:
        """Claim up to `slots` of these runs, ahead of the queue's backlog. The caller must start them."""
        request = ClaimRequest(queue=self.queue, jobs=self.jobs, limit=slots, partitioned=True, run_ids=tuple(run_ids))
        owner = self.owner()
        result = None
        if owner is not None and not self.load.is_stopping:
            result = await self._claim(owner, partial(self._send_by_id, owner, request))
        return result or ClaimResult(claims=())

    def wait_for_release(self, commit: asyncio.Future[Any]) -> None:
        """Delay the next claim until a release has committed, so that no later run overtakes it."""
        self._releases.append(commit)

    async def _fetch(self) -> None:
        notifier = self.services.notifier
        while True:
            self.is_postponed = False
            slots = await self.task.idle(self.load.free_slots)
            if self._releases:
                releases = self._releases
                self._releases = []
                await self.task.idle(partial(asyncio.wait, releases, timeout=RELEASE_TIMEOUT))
                continue

            owner = self.owner()
            if owner is None:
                await self.task.idle(partial(notifier.wait, self.queue, NO_LEASE_RETRY_DELAY, is_drained=False))
                continue

            include_next_due = not notifier.has_recent_poll(self.queue)
            request = ClaimRequest(queue=self.queue, jobs=self.jobs, limit=slots, include_next_due=include_next_due)
            result = await self._claim(owner, partial(self.strategy.claim, request, partial(self._send, owner)))
            if result is None:
                await self.task.idle(partial(notifier.wait, self.queue, CLAIM_RETRY_DELAY, is_drained=False))
                continue

            self.is_postponed = result.is_postponed
            self.start_runs(result.claims)
            if len(result.claims) < slots:
                is_drained = result.next_due is None or result.next_due > 0
                wait = partial(notifier.wait, self.queue, result.next_due, is_drained=is_drained)
                await self.task.idle(wait)

    async def _claim(self, owner: str, send: Callable[[], Awaitable[ClaimResult]]) -> ClaimResult | None:
        """Send a claim, or return `None` if it fails."""
        async with self._claim_lock:
            self.load.is_claiming = True
            try:
                if self._may_have_orphans:
                    await self._release_orphans(owner)
                result = await send()
            except Exception as error:  # The pool must keep trying after any error.
                self._may_have_orphans = True
                self._log.record(error)
                return None
            finally:
                self.load.is_claiming = False
                self.candidates.changed.set()
        self.load.has_expensive_claims = self.strategy.is_expensive
        if self._log.last_error is not None:
            self._log.clear()
        return result

    async def _release_orphans(self, owner: str) -> None:
        """Release the runs of a claim that was committed but whose response was lost.

        Only this fetcher claims from its queue, and it holds its lock, so no other claim can be in flight.
        """
        attempts = self.services.store.attempts
        claimed = dict(self.load.claimed)
        orphans = [
            claim
            for claim in await attempts.running(owner)
            if claim.queue == self.queue and claimed.get(claim.run_id) != claim.attempt
        ]
        if orphans:
            await attempts.settle([release_claim(claim) for claim in orphans], skip_locked=True)
        self._may_have_orphans = False

    async def _send_by_id(self, owner: str, request: ClaimRequest) -> ClaimResult:
        result = await self.claim_due((request, owner))
        if result.claims:
            return result
        return await self.candidates.claim(request, owner) or result

    async def _send(self, owner: str, request: ClaimRequest) -> ClaimResult:
        """Send one of the strategy's requests, or claim a poison candidate instead."""
        now = self.services.clock.monotonic()
        # Only an empty claim reports candidates, so a lasting backlog would starve them.
        if now >= self._check_candidates_at:
            self._check_candidates_at = math.inf
            candidate = await self.candidates.claim(request, owner)
            if candidate is not None:
                self._check_candidates_at = now  # There may be more candidates.
                return candidate

        result = await self.claim_due((request, owner))
        if result.claims:
            self._check_candidates_at = min(self._check_candidates_at, now + CANDIDATE_CHECK_INTERVAL)
            return result

        if self.strategy.is_main_request(request):  # The backlog has ended.
            self._check_candidates_at = math.inf
        if result.has_poison_candidates:
            candidate = await self.candidates.claim(request, owner)
            if candidate is not None:
                return candidate
        return result
