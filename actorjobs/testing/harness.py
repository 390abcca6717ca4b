"""A runtime for tests, with a virtual clock."""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self

from actorjobs._runtime import Runtime
from actorjobs._support.clock import VirtualClock
from actorjobs.config import EMBEDDED

__all__ = ["JobHarness"]


class JobHarness:
    """A runtime on a virtual clock that performs the given jobs: `async with`."""

    def __init__(self, *jobs: Any, store: str, **options: Any) -> None:
        """`options` are those of `Runtime`. Without `broker` there is none, whatever the environment says."""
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
        """Perform everything that is due now, and the runs that this dispatches. The time does not move."""
        await self.clock.settle()

    async def advance(
        self, seconds: float = 0.0, *, minutes: float = 0.0, hours: float = 0.0, days: float = 0.0
    ) -> None:
        """Move the time forward. Delayed runs and retries start at their own times."""
        await self.clock.advance(seconds, minutes=minutes, hours=hours, days=days)
