"""A test runtime driven by a virtual clock."""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self

from actorjobs._runtime import Runtime
from actorjobs._support.clock import VirtualClock
from actorjobs.config import EMBEDDED

__all__ = ["JobHarness"]


class JobHarness:
    """A real runtime on a virtual clock, for testing retries, delays, and workflows.

    Use it as an async context manager. In pytest, the `job_harness` fixture creates one
    with a temporary SQLite database.

    Attributes:
        clock: The `VirtualClock` that drives the runtime.
        runtime: The `Runtime` under test.

    Example:
        ```python
        async with JobHarness(send_reminder, store="sqlite:///test.db") as harness:
            handle = await send_reminder.dispatch(delay=3600)
            await harness.advance(hours=1)
            await handle.result()
        ```
    """

    def __init__(self, *jobs: Any, store: str, **options: Any) -> None:
        """Create a harness without opening its runtime.

        Args:
            *jobs: The jobs to register, in any form that `Runtime` accepts.
            store: The database URL.
            **options: Other `Runtime` arguments, except `clock`. `broker` defaults to
                `"embedded"`, regardless of the environment.

        Raises:
            InvalidOption: An argument is invalid.
        """
        self.clock = VirtualClock()
        options.setdefault("broker", EMBEDDED)
        self.runtime = Runtime(store=store, jobs=jobs, clock=self.clock, **options)

    async def __aenter__(self) -> Self:
        await self.runtime.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.runtime.close()

    async def drain(self) -> None:
        """Perform all due runs and the runs they dispatch, without advancing time."""
        await self.clock.settle()

    async def advance(
        self, seconds: float = 0.0, *, minutes: float = 0.0, hours: float = 0.0, days: float = 0.0
    ) -> None:
        """Advance the clock, performing delayed runs and retries as they become due.

        The arguments are added together.

        Args:
            seconds: The number of seconds to advance.
            minutes: The number of minutes to advance.
            hours: The number of hours to advance.
            days: The number of days to advance.

        Raises:
            InvalidOption: The total is negative or longer than 10 years.
        """
        await self.clock.advance(seconds, minutes=minutes, hours=hours, days=days)
