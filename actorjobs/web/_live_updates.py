"""Notify open pages of changes, so that they reload through ordinary requests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from typing import Final

from actorjobs._runtime.internals import get_store
from actorjobs._runtime.runtime import Runtime
from actorjobs.errors import ActorJobsError

POLL_INTERVAL: Final = 1.0
RESTRICTED_EVENT_INTERVAL: Final = 3.0
"""The fixed interval between events for a user with a restricted scope."""
MAX_STREAM_SECONDS: Final = 10.0
"""The lifetime of a stream, after which the browser reconnects.

A server may wait this long for open streams during a graceful shutdown.
"""


async def _clock_token() -> str:
    return str(time.monotonic() // RESTRICTED_EVENT_INTERVAL)


class ChangeFeed:
    """A change poller that all open pages share.

    It polls the store at most once per second, and only while a page is connected.
    """

    def __init__(self, runtime: Runtime, on_change: Callable[[], object]) -> None:
        """Create a feed that calls `on_change` before it notifies any page."""
        self._runtime = runtime
        self._on_change = on_change
        self._latest_token = ""
        self._polled_at = 0.0
        self._lock = asyncio.Lock()
        self.is_closed = False
        """Whether the feed is closed. Setting this ends all streams within a second."""

    async def stream(self, *, restricted: bool = False) -> AsyncGenerator[bytes]:
        """Yield server-sent `changed` events and keep-alive comments.

        A restricted stream sends `changed` at a fixed interval, so that it does not
        reveal when runs outside the user's scope change.
        """
        poll = _clock_token if restricted else self._poll
        deadline = time.monotonic() + MAX_STREAM_SECONDS
        previous = await poll()
        yield b"retry: 500\n: connected\n\n"
        while time.monotonic() < deadline and not self.is_closed:
            await asyncio.sleep(POLL_INTERVAL)
            current = await poll()
            yield b": nothing new\n\n" if current == previous else b"event: changed\ndata: \n\n"
            previous = current

    async def _poll(self) -> str:
        async with self._lock:
            if time.monotonic() - self._polled_at >= POLL_INTERVAL:
                try:
                    token = await get_store(self._runtime).runs.change_token()
                except ActorJobsError:
                    token = "unavailable"  # An outage is a change too. The pages report it when they refresh.
                if token != self._latest_token:
                    self._on_change()
                self._latest_token = token
                self._polled_at = time.monotonic()
            return self._latest_token
