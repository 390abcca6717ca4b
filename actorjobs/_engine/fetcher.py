"""Claims due runs for the free slots of a pool."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from actorjobs._engine.extensions import ClaimStrategy
from actorjobs._engine.services import Services
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult
from actorjobs._tasks import Background, ErrorLog

logger = logging.getLogger("actorjobs.worker")

NO_LEASE_SECONDS = 0.25
STORE_DOWN_SECONDS = 1.0

QUICK_SECONDS = 0.05
"""If runs take less than this on average, the pool claims twice as many as it has actors. Otherwise each actor would
wait for a commit after every run."""
VERY_QUICK_SECONDS = 0.005
"""If runs take less than this and claims are expensive, the pool claims seven times as many."""

SLOW_SECONDS = 1.0
"""The expected duration before any run has ended."""

ClaimDue = Callable[[tuple[ClaimRequest, str]], Awaitable[ClaimResult]]
"""Claims due runs for an owner. `StoreUnavailable`."""


class Load:
    """Counts the runs and the ready actors of a pool. Set `changed` after each change."""

    def __init__(self, concurrency: int) -> None:
        self.concurrency = concurrency
        self.lent = 0
        """Further slots, for runs that handlers wait for."""
        self.is_paused = False
        self.has_expensive_claims = False
        """See `ClaimStrategy.is_expensive`."""
        self.ready = 0
        """Actors that can perform runs."""
        self.busy = 0
        """Runs that are performed, or will be soon."""
        self.settling = 0
        """Runs whose handler has ended, but whose result is not on record yet."""
        self.settled = 0
        self.failed = 0
        """Of these, attempts that ended with an error."""
        self.average_seconds = SLOW_SECONDS
        """The moving average of a run's duration."""
        self.changed = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self.busy >= self.concurrency + self.lent

    async def free_slots(self) -> int:
        """Wait until the pool may claim more runs, and return how many. It claims less while more results wait for the
        store than there are actors."""
        while True:
            actors = min(self.concurrency + self.lent, self.ready)
            ahead = actors if self.average_seconds < QUICK_SECONDS else 0
            if self.has_expensive_claims and self.average_seconds < VERY_QUICK_SECONDS:
                ahead = 6 * actors
            free = actors + ahead - self.busy - max(self.settling - self.concurrency, 0)
            if free > 0 and not self.is_paused:
                return free
            self.changed.clear()
            await self.changed.wait()


class PoisonCandidates:
    """Claims runs that were lost twice, one at a time for all pools of a process. Such a run may kill this process too,
    and must not take another one with it."""

    def __init__(self, *, claim_due: ClaimDue, wake: Callable[[], None]) -> None:
        """`wake()` makes all pools look for work again."""
        self._claim_due = claim_due
        self._wake = wake
        self._candidate: str | None = None
        self._asking = asyncio.Lock()

    async def claim(self, request: ClaimRequest, owner: str) -> ClaimResult | None:
        """Claim one. None if this process has one, or if other workers were faster."""
        async with self._asking:
            if self._candidate is not None:
                return None
            found = await self._claim_due((replace(request, limit=1, poison_candidates=True), owner))
            if not found.claims:
                return None
            self._candidate = found.claims[0].run_id
            return found

    def ended(self, claim: Claim) -> None:
        """The result of the attempt is on record."""
        if self._candidate == claim.run_id:
            self._candidate = None
            self._wake()


class Fetcher:
    """Claims as many runs as there are free slots. If there are fewer, it waits for a notification."""

    def __init__(
        self,
        core: Services,
        *,
        queue: str,
        jobs: Mapping[str, int],
        load: Load,
        start_runs: Callable[[Sequence[Claim]], None],
        strategy: ClaimStrategy,
        claim_due: ClaimDue,
        candidates: PoisonCandidates,
        owner: Callable[[], str | None],
    ) -> None:
        """`jobs` maps each known job to its newest version. `owner()` is None while this worker has no valid lease."""
        self._context = core
        self._strategy = strategy
        self._queue = queue
        self._jobs = jobs
        self._load = load
        self._start_runs = start_runs
        self._claim_due = claim_due
        self._candidates = candidates
        self._owner = owner
        self._background = Background(name=f"fetcher of {queue}", work=self._fetch)
        self._log = ErrorLog(
            logger,
            failed=f"queue {queue}: no run can be claimed",
            recovered=f"queue {queue}: runs can be claimed again",
        )

    @property
    def last_error(self) -> str | None:
        """Why no run can be claimed at present."""
        return None if self._log.last_error is None else f"no run can be claimed: {self._log.last_error}"

    @property
    def is_running(self) -> bool:
        return self._background.is_running

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        """Claim nothing more. Runs that are being claimed right now still go to the pool."""
        self._background.retire()
        await self._background.ended()

    async def _fetch(self) -> None:
        notifier, named = self._context.notifier, 0
        while True:
            slots = await self._background.idle(self._load.free_slots)
            result = await self._claim(slots)
            self._start_runs(result.claims)
            left, named = named - slots, 0
            if len(result.claims) < slots:
                wait = partial(notifier.wait, self._queue, self._load.concurrency, result.next_due)
                named = await self._background.idle(wait)
            elif left > 0:
                notifier.notify(self._queue, left)  # other workers may have free slots

    async def _claim(self, slots: int) -> ClaimResult:
        """Claim up to `slots` runs. On failure, return no claims and a delay before the retry."""
        owner = self._owner()
        if owner is None:
            return ClaimResult(claims=(), next_due=NO_LEASE_SECONDS)
        include_next_due = not self._context.notifier.has_recent_poll(self._queue)
        request = ClaimRequest(queue=self._queue, jobs=self._jobs, limit=slots, include_next_due=include_next_due)
        try:
            result = await self._strategy.claim(request, partial(self._send, owner))
        except Exception as error:  # whatever the error, the pool must keep trying
            self._log.record(error)
            return ClaimResult(claims=(), next_due=STORE_DOWN_SECONDS)
        self._load.has_expensive_claims = self._strategy.is_expensive
        if self._log.last_error is not None:
            self._log.clear()
        return result

    async def _send(self, owner: str, request: ClaimRequest) -> ClaimResult:
        result = await self._claim_due((request, owner))
        if result.has_poison_candidates and not result.claims:
            return await self._candidates.claim(request, owner) or result
        return result
