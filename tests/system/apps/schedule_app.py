"""A worker whose clock runs faster, so that a night in which the clocks change is soon over.

That clock counts on SQLite only: servers have their own.
"""

from __future__ import annotations

import os
import time
from datetime import UTC, datetime, timedelta

import actorjobs as aj

NIGHT = datetime(2027, 10, 31, tzinfo=UTC)
"""One hour later it is 02:00 in Berlin for the second time."""


class QuickClock(aj.SystemClock):
    """Was at `NIGHT` when the test began."""

    def __init__(self, began: float, speed: float) -> None:
        self._began = began
        self._speed = speed

    def now(self) -> datetime:
        return NIGHT + timedelta(seconds=(time.time() - self._began) * self._speed)


@aj.job("schedule:work")
async def work() -> None: ...


clock = QuickClock(float(os.environ.get("SCHEDULE_BEGAN", "0")), float(os.environ.get("SCHEDULE_SPEED", "1")))
runtime = aj.Runtime(jobs=[work], clock=clock)
