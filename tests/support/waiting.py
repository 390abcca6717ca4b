"""Waiting for what must come, however slow the machine is."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

import actorjobs as aj

T = TypeVar("T")

TIMEOUT_SECONDS = 100.0
"""Ends a hung wait shortly before pytest-timeout would, with a better traceback."""


async def until(is_so: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not is_so():
            await asyncio.sleep(0.01)


async def becomes(is_so: Callable[[], Awaitable[object]]) -> None:
    """The same for a question that has to wait for its answer."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not await is_so():
            await asyncio.sleep(0.05)


async def answered(ask: Callable[[], Awaitable[T]]) -> T:
    """What the store answers. On a busy machine others may hold it for longer than the product waits: then ask again,
    as the error says."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            try:
                return await ask()
            except aj.StoreUnavailable:
                await asyncio.sleep(0.05)
