"""Fixtures that provide virtual time and detect leaked tasks."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator

import pytest

from actorjobs._support.clock import VirtualClock


async def loop_turns(count: int) -> None:
    """Yield to the event loop `count` times."""
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.fixture
def clock() -> VirtualClock:
    """Return a clock that lets pending callbacks run before it advances."""
    clock = VirtualClock()
    clock._add_settle_hook(lambda _is_after_test: loop_turns(30))
    return clock


@pytest.fixture(autouse=True)
async def no_leaks() -> AsyncIterator[None]:
    """Fail the test if it leaks a task or the event loop reports an error."""
    before = asyncio.all_tasks()
    loop_errors: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: loop_errors.append(str(context)))
    yield
    assert not asyncio.all_tasks() - before - {asyncio.current_task()}
    gc.collect(1)
    assert not loop_errors
