"""Durations, and the clock of a runtime, which tests can replace.

`SystemClock` uses the machine's time; SQL statements then use the database's own `now`. `VirtualClock` only moves when
told to and passes its time to the statements, so hours of retries take milliseconds.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Final, Protocol, TypeAlias, cast

from actorjobs.errors import InvalidOption, describe

Duration: TypeAlias = float | timedelta
"""Seconds, or a timedelta."""

MAX_DURATION: Final = 365 * 86400.0


def seconds(value: object, name: str, *, low: float = 0, high: float = MAX_DURATION, positive: bool = False) -> float:
    """A duration in seconds, from `low` to `high`, and above 0 if `positive`."""
    number = value.total_seconds() if isinstance(value, timedelta) else value
    if not is_between(number, low, high, above_low=positive):
        bound = f"above {low:,.10g} and at most" if positive else f"from {low:,.10g} to"
        raise InvalidOption(
            f"{name} must be a number of seconds or a timedelta {bound} {high:,.10g} s, not {describe(value)}"
        )
    return float(cast("float", number))


def is_between(number: object, low: float, high: float, *, above_low: bool = False) -> bool:
    """Whether this is a number in these bounds. -0.0 counts as negative."""
    if isinstance(number, bool) or not isinstance(number, int | float):
        return False
    if low >= 0 and math.copysign(1.0, number if isinstance(number, float) else 1.0) < 0:
        return False
    return (low < number if above_low else low <= number) and number <= high


class Clock(Protocol):
    """The interface of a clock. Seconds are floats, times are aware datetimes in UTC."""

    @property
    def is_virtual(self) -> bool:
        """True if SQL statements must use `now()` of this clock and not the database's."""
        ...

    def now(self) -> datetime:
        """The time of day, aware, in UTC."""
        ...

    def monotonic(self) -> float:
        """Seconds since some moment, for measuring."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait for so many seconds of this clock."""
        ...

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        """Call `callback` on the event loop after so many seconds, unless the timer is canceled."""
        ...


class Timer(Protocol):
    """A call in the future, which can be canceled."""

    def cancel(self) -> None: ...


class SystemClock:
    """The machine's clock and the timers of the event loop."""

    is_virtual = False
    monotonic = staticmethod(time.monotonic)

    def now(self) -> datetime:
        """The time of day, aware, in UTC."""
        return datetime.now(UTC)

    async def sleep(self, seconds: float) -> None:
        """`asyncio.sleep`."""
        await asyncio.sleep(seconds)

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        """`loop.call_later`."""
        return asyncio.get_running_loop().call_later(seconds, callback)

    def __repr__(self) -> str:
        return "SystemClock()"


LONGEST_SPAN_SECONDS = 10 * 365 * 86400.0


class _VirtualTimer:
    def __init__(self, callback: Callable[[], object]) -> None:
        self.callback: Callable[[], object] | None = callback

    def cancel(self) -> None:
        self.callback = None


Settle = Callable[[bool], Awaitable[None]]
"""Called with True when the test has just had its turn, and with False between two steps of `advance`."""


STEP_SECONDS = 0.002
"""Timers that are due within so short a time fire together."""


class VirtualClock:
    """A clock that moves only in `advance()`. Sleepers wake in the order of their deadlines.

    After each of them, `advance` waits for the functions registered with `add_settle_hook`. So the work of one moment is
    done before the next begins.
    """

    is_virtual = True

    def __init__(self, start: datetime | None = None) -> None:
        self._start = start or datetime(2030, 1, 1, tzinfo=UTC)
        self._elapsed: float = 0.0
        self._order = itertools.count()
        self._timers: list[tuple[float, int, _VirtualTimer]] = []
        self._settles: list[Settle] = []

    def now(self) -> datetime:
        """The start, and all that `advance()` has added."""
        return self._start + timedelta(seconds=self._elapsed)

    def monotonic(self) -> float:
        """The seconds that `advance()` has added."""
        return self._elapsed

    async def sleep(self, seconds: float) -> None:
        """Wait until `advance()` has moved the time by so many seconds."""
        if seconds <= 0:
            await asyncio.sleep(0)
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        timer = self.call_later(seconds, lambda: None if waiter.done() else waiter.set_result(None))
        try:
            await waiter
        finally:
            timer.cancel()

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        """Call `callback` when `advance()` has moved the time by so many seconds, unless the timer is canceled."""
        timer = _VirtualTimer(callback)
        heapq.heappush(self._timers, (self._elapsed + max(0.0, seconds), next(self._order), timer))
        return timer

    def add_settle_hook(self, settle: Settle) -> Callable[[], None]:
        """`advance` awaits `settle` at every moment. Returns a function that removes it."""
        self._settles.append(settle)
        return lambda: self._settles.remove(settle)

    async def advance(
        self, seconds: float = 0.0, *, minutes: float = 0.0, hours: float = 0.0, days: float = 0.0
    ) -> None:
        """Move the time forward and wake each sleeper at its own time."""
        span = seconds + 60 * minutes + 3600 * hours + 86400 * days
        if not 0 <= span <= LONGEST_SPAN_SECONDS:
            raise InvalidOption(f"a clock advances by 0 seconds to ten years, not by {span!r}")
        target = self._elapsed + span
        await self.settle()
        while (due := self._next_due()) is not None and due <= target:
            self._elapsed = min(due + STEP_SECONDS, target)
            self._fire()
            await self._settle(False)
        self._elapsed = target
        await self.settle()

    async def settle(self) -> None:
        """Wait until the work of this moment is done, without moving the time."""
        await self._settle(True)

    async def _settle(self, is_after_test: bool) -> None:
        await asyncio.sleep(0)
        for settle in list(self._settles):
            await settle(is_after_test)

    def _next_due(self) -> float | None:
        while self._timers and self._timers[0][2].callback is None:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    def _fire(self) -> None:
        """Run everything that is due at this moment."""
        while (due := self._next_due()) is not None and due <= self._elapsed:
            _, _, timer = heapq.heappop(self._timers)
            callback, timer.callback = timer.callback, None
            if callback is not None:
                callback()

    def __repr__(self) -> str:
        return f"VirtualClock({self.now().isoformat()})"
