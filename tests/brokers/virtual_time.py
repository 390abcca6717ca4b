"""Virtual time for a whole event loop, including the driver's timeouts and heartbeats.

`asyncio.sleep` then costs no real time, and returns only after every other task has run
as far as it can. The loop never waits for I/O, so these tests cannot use a real store.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from actorjobs._support.clock import SystemClock

START = 1000.0
MAX_SECONDS = 1000.0
MAX_ITERATIONS = 200_000
SETTLE_SECONDS = 0.005
"""A pause that outlasts the interval in which the publisher coalesces notifications."""


class VirtualTime:
    """A clock that jumps to the next timer whenever the running loop would wait."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._now = START
        self._deadline = START + MAX_SECONDS
        self._iterations = 0
        loop: Any = asyncio.get_running_loop()
        monkeypatch.setattr(loop._selector, "select", self._select)
        monkeypatch.setattr("time.monotonic", self._read)
        monkeypatch.setattr(SystemClock, "monotonic", self._read)

    def _read(self) -> float:
        return self._now

    def _select(self, timeout: float | None = None) -> list[Any]:
        self._iterations += 1
        if timeout is None or self._now > self._deadline or self._iterations > MAX_ITERATIONS:
            self._deadline = self._now + MAX_SECONDS  # The fixtures still have to be torn down.
            self._iterations = 0
            pytest.fail("The test is waiting for an event that never happens.")
        self._now += timeout
        return []


async def settle() -> None:
    """Let every task run until it waits for a timer or for the test."""
    await asyncio.sleep(SETTLE_SECONDS)
