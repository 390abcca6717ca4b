"""Polling helpers that tolerate slow machines."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TypeVar

import actorjobs as aj

T = TypeVar("T")

TIMEOUT_SECONDS = 100.0
"""A timeout that fires shortly before pytest-timeout's and gives a better traceback."""


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not condition():
            await asyncio.sleep(0.01)


async def becomes(condition: Callable[[], Awaitable[object]]) -> None:
    """Poll an async condition until it is true."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not await condition():
            await asyncio.sleep(0.05)


async def answered(query: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `query`, retrying while the store is unavailable.

    On a busy machine, other processes can hold a lock for longer than the store's timeout.
    """
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            try:
                return await query()
            except aj.StoreUnavailable:
                await asyncio.sleep(0.05)


async def polling() -> AsyncIterator[None]:
    """Yield repeatedly until the caller breaks, and fail after `TIMEOUT_SECONDS`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        yield
        await asyncio.sleep(0.05)
    raise AssertionError("Timed out waiting for the condition.")
