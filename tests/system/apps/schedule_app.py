"""A worker with a fast clock, to get through a daylight saving time change quickly.

The clock applies only to SQLite, because database servers use their own.
"""

from __future__ import annotations

import os
import time
from datetime import UTC, datetime, timedelta

import actorjobs as aj

NIGHT = datetime(2027, 10, 31, tzinfo=UTC)
"""One hour before 02:00 occurs in Berlin for the second time."""


class FastClock(aj.SystemClock):
    """A clock that starts at `NIGHT` and runs `speed` times faster than real time."""

    def __init__(self, began: float, speed: float) -> None:
        self._began = began
        self._speed = speed

    def now(self) -> datetime:
        return NIGHT + timedelta(seconds=(time.time() - self._began) * self._speed)


@aj.job("schedule:work")
async def work() -> None: ...


clock = FastClock(float(os.environ.get("SCHEDULE_BEGAN", "0")), float(os.environ.get("SCHEDULE_SPEED", "1")))
runtime = aj.Runtime(jobs=[work], clock=clock)
