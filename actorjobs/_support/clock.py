"""Durations and clocks.

`SystemClock` uses real time. With it, SQL statements use the database's own clock.
`VirtualClock` moves only when a test advances it, and SQL statements use the virtual
time too, so hours of retries take milliseconds.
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
"""A length of time, in seconds or as a `timedelta`."""

MAX_DURATION: Final = 365 * 86400.0
_YEARS: Final = range(1970, 9999)


def seconds(value: object, name: str, *, low: float = 0, high: float = MAX_DURATION, positive: bool = False) -> float:
    """Validate a duration.

    The bounds are inclusive, except that `positive` excludes `low`.

    Returns:
        The duration in seconds.

    Raises:
        InvalidOption: The value is not a duration within the bounds.
    """
    number = value.total_seconds() if isinstance(value, timedelta) else value
    if not is_between(number, low, high, above_low=positive):
        bounds = f"greater than {low:,.10g} and at most" if positive else f"from {low:,.10g} to"
        raise InvalidOption(
            f"Expected {name} to be a number of seconds {bounds} {high:,.10g} (or a timedelta), got {describe(value)}."
        )
    return float(cast("float", number))


def check_datetime(value: object, name: str) -> datetime:
    """Validate an aware datetime.

    Returns:
        The same instant in UTC.

    Raises:
        InvalidOption: The value is not an aware datetime, or its year is out of range.
    """
    if not isinstance(value, datetime):
        raise InvalidOption(f"{name} must be a datetime, got {describe(value)}.")
    if value.utcoffset() is None:
        raise InvalidOption(f"{name} must be timezone-aware. Use datetime.now(UTC) or datetime(..., tzinfo=UTC).")
    try:
        utc_time = value.astimezone(UTC)
    except OverflowError:
        utc_time = None
    if utc_time is None or utc_time.year not in _YEARS:
        raise InvalidOption(f"{name} must be in the years {_YEARS[0]} to {_YEARS[-1]}.")
    return utc_time


def is_between(number: object, low: float, high: float, *, above_low: bool = False) -> bool:
    """Return `True` for a number within the bounds. -0.0 counts as negative."""
    if isinstance(number, bool) or not isinstance(number, int | float):
        return False
    if low >= 0 and math.copysign(1.0, number if isinstance(number, float) else 1.0) < 0:
        return False
    return (low < number if above_low else low <= number) and number <= high


class Clock(Protocol):
    """The source of time and timers for a runtime.

    Durations are in seconds. Times are timezone-aware datetimes in UTC.
    """

    @property
    def is_virtual(self) -> bool:
        """Whether SQL statements use this clock's time instead of the database's."""
        ...

    def now(self) -> datetime:
        """Return the current time in UTC."""
        ...

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary origin, for measuring intervals."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait for a duration, as measured by this clock.

        Args:
            seconds: The time to wait.
        """
        ...

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        """Schedule a callback on the event loop.

        Args:
            seconds: The delay, as measured by this clock.
            callback: A function that takes no arguments.

        Returns:
            A timer that can cancel the call.
        """
        ...


class Timer(Protocol):
    """A handle for a callback scheduled with `Clock.call_later`."""

    def cancel(self) -> None:
        """Cancel the callback if it has not run yet."""
        ...


class SystemClock:
    """The default clock, backed by system time and the event loop's timers."""

    is_virtual = False
    monotonic = staticmethod(time.monotonic)

    def now(self) -> datetime:
        """Return the current system time in UTC."""
        return datetime.now(UTC)

    async def sleep(self, seconds: float) -> None:
        """Wait with `asyncio.sleep`.

        Args:
            seconds: The time to wait.
        """
        await asyncio.sleep(seconds)

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        """Schedule a callback on the running event loop.

        Args:
            seconds: The delay.
            callback: A function that takes no arguments.

        Returns:
            A timer that can cancel the call.
        """
        return asyncio.get_running_loop().call_later(seconds, callback)

    def __repr__(self) -> str:
        return "SystemClock()"


MAX_ADVANCE_SECONDS = 10 * 365 * 86400.0


class _VirtualTimer:
    def __init__(self, callback: Callable[[], object]) -> None:
        self.callback: Callable[[], object] | None = callback

    def cancel(self) -> None:
        self.callback = None


Settle = Callable[[bool], Awaitable[None]]
"""A hook that waits until the work that is due has finished.

The argument is `True` if test code may have run since the last call, and `False`
between two steps of `advance`.
"""


STEP_SECONDS = 0.002
"""Timers that are due within this interval of each other fire together."""


class VirtualClock:
    """A clock for tests that moves only when `advance()` is called.

    Timers fire in deadline order. After each deadline, the clock waits for the
    resulting work to finish before it moves on, so retries, delays, and schedules
    happen in the same order as in real time. It cannot be combined with RabbitMQ.

    Example:
        ```python
        clock = VirtualClock()
        async with Runtime(store="sqlite:///test.db", jobs=[remind], clock=clock):
            await remind.dispatch(delay=3600)
            await clock.advance(hours=1)
        ```
    """

    is_virtual = True

    def __init__(self, start: datetime | None = None) -> None:
        """Create a virtual clock.

        Args:
            start: The initial time, as an aware datetime in UTC. Defaults to midnight
                on January 1, 2030.
        """
        self._start = start or datetime(2030, 1, 1, tzinfo=UTC)
        self._elapsed: float = 0.0
        self._order = itertools.count()
        self._timers: list[tuple[float, int, _VirtualTimer]] = []
        self._settle_hooks: list[Settle] = []
        self._move_hooks: list[Callable[[], Awaitable[None]]] = []

    def now(self) -> datetime:
        """Return the current virtual time."""
        return self._start + timedelta(seconds=self._elapsed)

    def monotonic(self) -> float:
        """Return the total number of seconds that the clock has advanced."""
        return self._elapsed

    async def sleep(self, seconds: float) -> None:
        """Wait until the clock has advanced by a duration.

        Args:
            seconds: The virtual time to wait. Zero or less only yields to the event
                loop.
        """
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
        """Schedule a callback to run once the clock has advanced by a duration.

        Args:
            seconds: The delay in virtual time.
            callback: A function that takes no arguments.

        Returns:
            A timer that can cancel the call.
        """
        timer = _VirtualTimer(callback)
        heapq.heappush(self._timers, (self._elapsed + max(0.0, seconds), next(self._order), timer))
        return timer

    def _add_settle_hook(self, settle: Settle) -> Callable[[], None]:
        """Register a hook that the clock awaits before and after it moves.

        Every open runtime registers a hook.

        Args:
            settle: An async function that returns once all due work has finished. It
                receives `True` if test code may have run since its last call, and
                `False` between two steps of `advance()`.

        Returns:
            A function that removes the hook.
        """
        self._settle_hooks.append(settle)
        return lambda: self._settle_hooks.remove(settle)

    def _add_move_hook(self, hook: Callable[[], Awaitable[None]]) -> Callable[[], None]:
        """Register a hook that the clock awaits after it moves, before any timer fires.

        Args:
            hook: An async function that takes no arguments.

        Returns:
            A function that removes the hook.
        """
        self._move_hooks.append(hook)
        return lambda: self._move_hooks.remove(hook)

    async def advance(
        self, seconds: float = 0.0, *, minutes: float = 0.0, hours: float = 0.0, days: float = 0.0
    ) -> None:
        """Move time forward, firing each timer at its deadline.

        The arguments are added together.

        Args:
            seconds: The number of seconds to advance.
            minutes: The number of minutes to advance.
            hours: The number of hours to advance.
            days: The number of days to advance.

        Raises:
            InvalidOption: The total is negative or longer than 10 years.
        """
        span = seconds + 60 * minutes + 3600 * hours + 86400 * days
        if not 0 <= span <= MAX_ADVANCE_SECONDS:
            raise InvalidOption(f"Expected to advance the clock by 0 seconds to 10 years, got {span!r} seconds.")
        target = self._elapsed + span
        await self.settle()
        while (due := self._next_due()) is not None and due <= target:
            await self._move(min(due + STEP_SECONDS, target))
            self._fire()
            await self._settle(False)
        await self._move(target)
        await self.settle()

    async def _move(self, elapsed: float) -> None:
        self._elapsed = elapsed
        for hook in list(self._move_hooks):
            await hook()

    async def settle(self) -> None:
        """Wait for all due work to finish, without advancing the clock."""
        await self._settle(True)

    async def _settle(self, after_test: bool) -> None:
        await asyncio.sleep(0)
        for settle in list(self._settle_hooks):
            await settle(after_test)

    def _next_due(self) -> float | None:
        while self._timers and self._timers[0][2].callback is None:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    def _fire(self) -> None:
        """Run the callbacks of all due timers."""
        while (due := self._next_due()) is not None and due <= self._elapsed:
            _, _, timer = heapq.heappop(self._timers)
            callback = timer.callback
            timer.callback = None
            if callback is not None:
                callback()

    def __repr__(self) -> str:
        return f"VirtualClock({self.now().isoformat()})"
