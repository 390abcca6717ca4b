"""Perform poison candidates alone, so that a crash has only one possible cause.

A poison candidate is a run that has lost its worker twice in a row. The process that
claims one stops claiming and lets its other runs finish first. Claiming before the wait
means that only one worker in the fleet pauses for each candidate.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Protocol

from actorjobs._model.claims import Claim, ClaimDue, ClaimRequest, ClaimResult
from actorjobs._support.clock import Clock, Timer

logger = logging.getLogger("actorjobs.worker")

ISOLATION_SECONDS = 30.0
"""The limit on both the wait for other runs and the candidate's time alone."""
CHECK_INTERVAL = 0.05
TURN_SECONDS = 0.25
"""The pause between two candidates, in which every pool can claim ordinary runs."""


class PoolLoad(Protocol):
    """The part of a pool's `Load` that isolation reads and controls."""

    is_claiming: bool
    is_held: bool
    is_stopping: bool
    changed: asyncio.Event

    @property
    def in_flight(self) -> int: ...


class PoisonCandidates:
    """A guard, shared by all pools of a process, that admits one candidate at a time."""

    def __init__(
        self, *, clock: Clock, claim_due: ClaimDue, wake: Callable[[], None], durations: Callable[[], Sequence[float]]
    ) -> None:
        """Create the guard.

        `wake()` must make all pools check for work. `durations()` returns the seconds
        for which each handler in the process has been running.
        """
        self._clock = clock
        self._claim_due = claim_due
        self._wake = wake
        self._durations = durations
        self._candidate: str | None = None
        self._lock = asyncio.Lock()
        self._timer: Timer | None = None
        self.loads: list[PoolLoad] = []

    async def claim(self, request: ClaimRequest, owner: str) -> ClaimResult | None:
        """Claim one poison candidate.

        Return `None` if this process already has a candidate, or if none is available.
        """
        async with self._lock:
            if self._candidate is not None:
                return None
            result = await self._claim_due((replace(request, limit=1, poison_candidates=True), owner))
            if not result.claims:
                return None
            self._candidate = result.claims[0].run_id
            logger.warning("Run %s keeps losing its worker. Pausing claims to perform it alone.", self._candidate)
            self._hold_claims(True)
            return result

    async def isolate(self, claim: Claim, is_valid: Callable[[], bool]) -> Claim | None:
        """Wait until a candidate is the only run in the process, and return its claim.

        Stop waiting after `ISOLATION_SECONDS`, or as soon as another handler has run
        for that long. Return `None` if the claim must be released, because the worker
        is shutting down or `is_valid()` has become false.
        """
        if claim.run_id != self._candidate:
            return claim
        started_at = self._clock.monotonic()
        waited = 0.0
        while not self._is_alone and max([waited, *self._durations()]) < ISOLATION_SECONDS:
            if self._clock.is_virtual:  # Sleeping would stall a test that does not advance the clock.
                break
            await self._clock.sleep(CHECK_INTERVAL)
            waited = self._clock.monotonic() - started_at
            if not is_valid() or any(load.is_stopping for load in self.loads):
                return None
        if self._clock.is_virtual:
            self.resume_claims()
        else:
            self._timer = self._clock.call_later(ISOLATION_SECONDS, self.resume_claims)
        # The attempt's deadline and clock count from `claimed_at`.
        return replace(claim, claimed_at=claim.claimed_at + timedelta(seconds=waited))

    def resume_claims(self) -> None:
        """Let other runs start, even though the candidate has not finished."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._hold_claims(False)

    def ended(self, claim: Claim) -> None:
        """Resume claiming once the candidate is settled, and then admit the next one."""
        if self._candidate != claim.run_id:
            return
        self.resume_claims()
        if self._clock.is_virtual:
            self._admit_next()
        else:
            self._clock.call_later(TURN_SECONDS, self._admit_next)

    def _admit_next(self) -> None:
        self._candidate = None
        self._wake()

    @property
    def _is_alone(self) -> bool:
        return sum(load.in_flight + load.is_claiming for load in self.loads) <= 1

    def _hold_claims(self, is_held: bool) -> None:
        for load in self.loads:
            load.is_held = is_held
            load.changed.set()
