"""Track how quickly a pool claims and finishes runs."""

from __future__ import annotations

import math

from actorjobs._brokers.notifier import PoolLoad
from actorjobs._support.clock import Clock

STAY_FAST_ATTEMPTS = 8
"""The number of attempts per slot and tick above which a fast pool stays fast."""


class Pace:
    """The recent throughput of a pool.

    A pool with short runs becomes fast as soon as it has ended more than two attempts
    per slot since the last tick. Only a tick can make it slow again. A busy pool stays
    fast until its runs take well over the threshold for short runs, because each change of
    the prefetch count republishes the held messages.
    """

    def __init__(self, load: PoolLoad, clock: Clock) -> None:
        self.attempts_ended = 0
        self.is_fast = False
        self._load = load
        self._clock = clock
        self._ended_at_tick = 0
        self._claimed = 0
        self._claimed_at = -math.inf

    def attempt_ended(self) -> None:
        self.attempts_ended += 1
        if not self.is_fast:
            self.is_fast = self._is_fast_since_tick()

    def tick(self) -> None:
        """Evaluate the interval that has just ended, and start the next."""
        is_busy = self.attempts_ended - self._ended_at_tick > STAY_FAST_ATTEMPTS * self._load.concurrency
        self.is_fast = (self.is_fast and is_busy) or self._is_fast_since_tick()
        self._ended_at_tick = self.attempts_ended

    def _is_fast_since_tick(self) -> bool:
        ended = self.attempts_ended - self._ended_at_tick
        return self._load.has_short_runs and ended > 2 * self._load.concurrency

    def has_claimed_within(self, seconds: float) -> bool:
        """Return `True` if the pool has claimed new runs within this time.

        Claims are not reported, so each is dated to the first call that follows it.
        """
        claimed = self.attempts_ended + self._load.in_flight
        if claimed > self._claimed:
            self._claimed = claimed
            self._claimed_at = self._clock.monotonic()
        return self._clock.monotonic() - self._claimed_at < seconds
