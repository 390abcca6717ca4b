"""Tells open pages that something has changed. They then ask for themselves again, as any request does."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Final

from actorjobs._runtime import Runtime
from actorjobs.errors import ActorJobsError

POLL_INTERVAL: Final = 1.0
BLIND_SECONDS: Final = 3.0
LONGEST_STREAM_SECONDS: Final = 10.0
"""Then the browser connects again. A server that stops may wait for this."""


async def _by_the_clock() -> str:
    return str(time.monotonic() // BLIND_SECONDS)


class ChangeFeed:
    """One look a second for all open pages together. Without pages it looks at nothing."""

    def __init__(self, runtime: Runtime, on_change: Callable[[], object]) -> None:
        """`on_change()` is called before any page is told."""
        self._runtime = runtime
        self._on_change = on_change
        self._latest = ""
        self._looked_at = 0.0
        self._looking = asyncio.Lock()
        self.is_closed = False
        """Set it to end all streams within a second."""

    async def stream(self, *, restricted: bool = False) -> AsyncGenerator[bytes]:
        """Server-sent events: `changed`, and comments that keep the connection open. One that `restricted` says
        `changed` every few seconds, whatever happens: it must not tell when the runs of others change."""
        look = _by_the_clock if restricted else self._look
        until = time.monotonic() + LONGEST_STREAM_SECONDS
        seen = await look()
        yield b"retry: 500\n: connected\n\n"
        while time.monotonic() < until and not self.is_closed:
            await asyncio.sleep(POLL_INTERVAL)
            now = await look()
            yield b": nothing new\n\n" if now == seen else b"event: changed\ndata: \n\n"
            seen = now

    async def _look(self) -> str:
        async with self._looking:
            if time.monotonic() - self._looked_at >= POLL_INTERVAL:
                with suppress(ActorJobsError):  # the pages say what is wrong
                    found = await self._runtime.store.runs.change_token()
                    if found != self._latest:
                        self._on_change()
                    self._latest = found
                self._looked_at = time.monotonic()
            return self._latest
