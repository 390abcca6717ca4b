"""Claim runs that are subject to limits or fair queueing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from actorjobs._engine.events import TERMINAL_EVENTS, Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, earliest
from actorjobs._model.run import Observation

CHECK_INTERVAL = 1.0
"""Seconds between checks for limited runs in a queue that has no limits of its own.

`dispatch_to`, for example, can put such runs there.
"""


class LimitAwareStrategy:
    """The engine's `ClaimStrategy`, which claims by partition if a limit may apply."""

    def __init__(self, services: Services, *, queue: str, jobs: Mapping[str, int]) -> None:
        self._clock = services.clock
        self._notifier = services.notifier
        self._partitions = services.registry.partitions
        self._queue = queue
        self._unlimited_jobs = {job: version for job, version in jobs.items() if not self._partitions.is_limited(job)}
        self._has_limited_jobs = len(self._unlimited_jobs) < len(jobs)
        self._next_check = 0.0
        self._limited_due_at: float | None = None
        """The time at which the last check expected that a limited run could start."""
        self.is_expensive = False

    async def claim(self, request: ClaimRequest, send: Callable[[ClaimRequest], Awaitable[ClaimResult]]) -> ClaimResult:
        # Operators can add and remove limits at any time.
        self.is_expensive = self._partitions.has_any and self._partitions.is_partitioned(self._queue)
        if self.is_expensive:
            return await send(replace(request, partitioned=True))
        plain_request = replace(request, jobs=self._unlimited_jobs)
        if not self._needs_check():
            return self._include_limited_due(await send(plain_request))

        # With `include_next_due`, even a single run is followed by another claim, which the plain runs need.
        limited = await send(replace(request, partitioned=True, include_next_due=True))
        now = self._clock.monotonic()
        if limited.claims or limited.next_due == 0:  # There may be more limited runs.
            self._limited_due_at = now
            return limited
        self._next_check = now + CHECK_INTERVAL
        self._limited_due_at = None if limited.next_due is None else now + limited.next_due
        return self._include_limited_due(await send(plain_request))

    def _include_limited_due(self, plain: ClaimResult) -> ClaimResult:
        """Claim again when a rate limit allows the next start, which a plain claim cannot report."""
        if self._limited_due_at is None:
            return plain
        delay = max(self._limited_due_at - self._clock.monotonic(), 0.0)
        return replace(plain, next_due=earliest(delay, plain.next_due))

    def _needs_check(self) -> bool:
        """Return `True` if a queue without limits must look for limited runs."""
        if self._clock.is_virtual and self._has_limited_jobs:  # No poll would find the runs of a skipped check.
            return True
        now = self._clock.monotonic()
        if self._limited_due_at is not None and now >= self._limited_due_at:
            return True
        if now < self._next_check:
            return False
        return self._notifier.may_have_limited(self._queue, unpartitioned=self._has_limited_jobs)

    def is_main_request(self, request: ClaimRequest) -> bool:
        if self.is_expensive:
            return request.partitioned
        return not request.partitioned

    def may_wait(self, claim: Claim) -> bool:
        """Return `False` after a pause, and under a rate limit, which counts a start at its claim."""
        partitions = self._partitions
        return not any(
            partitions.restricts_starts(partitions.add_operator_keys(run.partition_key, run.job, run.queue, run.tenant))
            for run in (claim, *claim.followers)
        )

    def settled(self, claim: Claim) -> None:
        """Wake the pools whose runs may have been waiting for this claim's limits."""
        if not claim.partition_key:
            return
        if not self.is_expensive:  # A job that has moved to another queue may have left a backlog here.
            self._next_check = 0.0
            self._notifier.wake(self._queue)
        queues = self._partitions.find_unblocked_queues(claim.partition_key)
        if queues is None:
            self._notifier.wake()
            return
        for queue in sorted(queues):
            self._notifier.wake(queue)


class OrderWaker(Subscriber):
    """A subscriber that wakes the queues when this process ends a run that may head an order."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def changed(self, change: Observation) -> None:
        if change.event in TERMINAL_EVENTS and self._services.registry.partitions.has_order:
            self._services.notifier.wake()
