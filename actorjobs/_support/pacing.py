"""The real-time pauses and throttles that protect a production database."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from actorjobs._support.clock import Clock

MIN_POLL_INTERVAL = 1 / 256
MAX_POLL_INTERVAL = 1 / 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Pacing:
    """The settings that determine how database work is spread over real time."""

    stopwatch: Callable[[], float] = time.monotonic
    """The time source for throttles that grow with the duration of a query."""
    assign_interval_seconds: float = 0.1
    """The minimum interval between partition assignments while there are runs to claim.

    The interval grows so that assignment takes at most a tenth of the time. This
    matters when a queue gets its first limit and all its runs must be assigned.
    """
    cold_start_microseconds: int = 100_000
    """The delay between a claim and its handler's start in a newly started process."""
    unblock_delay_seconds: float = 0.05
    """The minimum delay after a dependency check that unblocked nothing.

    It keeps a busy worker from querying after every commit.
    """
    defers_ordered_runs: bool = True
    """Whether a claim may leave locked or parked ordered runs to a later poll."""
    has_waitlists: bool = True
    """Whether claims may skip the partitions that wait for a limit, and leave some new partitions to a sweep."""
    waits_for_fsync: bool = True
    """Whether a SQLite commit waits until it is durable."""


_PACED = Pacing()
_UNPACED = Pacing(
    stopwatch=lambda: 0.0,
    assign_interval_seconds=0.0,
    cold_start_microseconds=0,
    unblock_delay_seconds=0.0,
    defers_ordered_runs=False,
    has_waitlists=False,
    waits_for_fsync=False,
)


def get_pacing(clock: Clock) -> Pacing:
    """Return the pacing for a clock. In virtual time, machine speed must not matter."""
    return _UNPACED if clock.is_virtual else _PACED


def next_poll_time(since: float, now: float, max_interval: float = MAX_POLL_INTERVAL) -> float:
    """Return the monotonic time of the next poll for a wait that began at `since`.

    The interval grows with the age of the wait, and adds at most about half to it. Polls
    fall on multiples of a power of two, so that waits of any age can share a query.
    """
    interval = min(2.0 ** math.floor(math.log2(max((now - since) / 2, MIN_POLL_INTERVAL))), max_interval)
    # The margin keeps a timer that fires early from causing the same poll again.
    return math.ceil((now + MIN_POLL_INTERVAL / 2) / interval) * interval


async def sleep_until_poll(since: float, max_interval: float = MAX_POLL_INTERVAL) -> None:
    """Sleep until `next_poll_time`."""
    now = time.monotonic()
    await asyncio.sleep(next_poll_time(since, now, max_interval) - now)
