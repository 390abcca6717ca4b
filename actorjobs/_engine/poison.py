"""Perform poison candidates alone, so that a crash has only one possible cause.

A poison candidate is a run that has lost its worker at least twice. It may be crashing
its workers, or it may only have been running next to the run that is. Ordinary claims skip
candidates, which take this path instead:

1. `claim` takes one candidate, and pauses the claims of every pool in the process.
2. `isolate` waits for the other runs to finish, and the pool then starts the candidate.
3. `ended` resumes the claims, and admits the next candidate after `TURN_SECONDS`.

The invariant is that a process isolates at most one candidate at a time. Claiming before
the wait means that only one worker in the fleet pauses for each candidate. Isolation is
best effort, because a long run must not stall the worker (see `ISOLATION_SECONDS`).
`_model/poison.py` decides when a candidate is dead-lettered.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._model.claims import Claim, ClaimDue, ClaimRequest, ClaimResult, PreviousAttempt
from actorjobs._model.poison import is_reset_by_progress
from actorjobs._model.run import Outcome
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock, Timer
from actorjobs.errors import StoreUnavailable

logger = logging.getLogger("actorjobs.worker")

ISOLATION_SECONDS = 30.0
"""The limit on both the wait for other runs and the candidate's time alone."""
TURN_SECONDS = 0.25
"""The pause between two candidates, in which every pool can claim ordinary runs."""


class PoolLoad(Protocol):
    """The part of a pool's `Load` that isolation reads and controls."""

    is_claiming: bool
    is_paused_for_candidate: bool
    changed: asyncio.Event

    @property
    def in_flight(self) -> int: ...


@dataclass(kw_only=True, eq=False, repr=False)
class PoisonCandidates:
    """A guard, shared by all pools of a process, that admits one candidate at a time."""

    clock: Clock
    claim_due: ClaimDue
    wake: Callable[[], None]
    """A function that makes all pools check for work."""
    durations: Callable[[], Sequence[float]]
    """A function that returns the seconds for which each handler has been running."""
    previous: Callable[[Claim], Awaitable[PreviousAttempt | None]]
    """A function that returns the attempt before the claimed one."""

    def __post_init__(self) -> None:
        self._candidate: str | None = None
        self._lock = asyncio.Lock()
        self._timer: Timer | None = None
        self.loads: list[PoolLoad] = []
        self.changed = asyncio.Event()
        """The event to set after any change that may end a candidate's wait."""

    async def claim(self, request: ClaimRequest, owner: str) -> ClaimResult | None:
        """Claim one poison candidate.

        Return `None` if this process already has a candidate, or if none is available.
        """
        async with self._lock:
            if self._candidate is not None:
                return None
            result = await self.claim_due((replace(request, limit=1, poison_candidates=True), owner))
            if not result.claims:
                return None
            previous = await self.previous(result.claims[0])
            if previous is None or previous.outcome in (Outcome.LOST, Outcome.INTERRUPTED):
                self._candidate = result.claims[0].run_id
                logger.warning("Run %s keeps losing its worker. Pausing claims to perform it alone.", self._candidate)
                self._set_paused(True)
            else:  # It has since snoozed or failed without a crash, so more such runs may start alongside it.
                self.wake()
            return result

    async def isolate(self, claim: Claim, is_valid: Callable[[], bool]) -> None:
        """Wait until a candidate is the only run in the process, or `is_valid()` is false.

        Stop waiting after `ISOLATION_SECONDS`, or as soon as another handler has run
        for that long.
        """
        if claim.run_id != self._candidate:
            return
        started_at = self.clock.monotonic()
        while is_valid() and not self._is_alone:
            waited = self.clock.monotonic() - started_at
            longest = max([waited, *self.durations()])
            remaining = ISOLATION_SECONDS - longest
            if remaining < 0.001:  # A rounding error must not start another timer.
                break
            self.changed.clear()
            timer = self.clock.call_later(remaining, self.changed.set)
            await self.changed.wait()
            timer.cancel()
        self._timer = self.clock.call_later(ISOLATION_SECONDS, self.resume_claims)

    def resume_claims(self) -> None:
        """Let other runs start, even though the candidate has not finished."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._set_paused(False)

    def ended(self, claim: Claim) -> None:
        """Handle a settled run. After a candidate, resume claiming, then admit the next."""
        self.changed.set()
        if self._candidate == claim.run_id:
            self.resume_claims()
            self.clock.call_later(TURN_SECONDS, self._admit_next)

    def _admit_next(self) -> None:
        self._candidate = None
        self.wake()

    @property
    def _is_alone(self) -> bool:
        runs = sum(load.in_flight for load in self.loads)
        pending_claims = sum(load.is_claiming for load in self.loads)
        return runs + pending_claims <= 1

    def _set_paused(self, paused: bool) -> None:
        for load in self.loads:
            load.is_paused_for_candidate = paused
            load.changed.set()


async def record_progress(store: Store, attempt: RunningAttempt, source: str, *, is_new: bool) -> None:
    """Reset the run's count of lost attempts, for as long as any `source` shows new progress.

    A checkpoint can return to its initial value, if the handler starts over every time.
    """
    claim = attempt.claim
    if is_new:
        attempt.advanced |= {source}
    else:
        attempt.advanced -= {source}

    losses = claim.lost_attempts
    if attempt.advanced and is_reset_by_progress(claim.lost_attempts, claim.forgiven_losses):
        losses = 0
    if losses != attempt.counters.lost_attempts:
        with suppress(StoreUnavailable):  # The next progress tries again.
            await store.attempts.set_losses(claim, losses)
            attempt.counters = replace(attempt.counters, lost_attempts=losses)
