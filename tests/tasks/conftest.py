"""Virtual time, and the rule that no test leaves anything behind."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator

import pytest

from actorjobs._support.clock import VirtualClock


async def loop_turns(count: int) -> None:
    """Let the loop turn `count` times."""
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.fixture
def clock() -> VirtualClock:
    """A clock that lets the work of each instant come to rest before time goes on."""
    clock = VirtualClock()
    clock.add_settle_hook(lambda _is_after_test: loop_turns(30))
    return clock


@pytest.fixture(autouse=True)
async def nothing_left() -> AsyncIterator[None]:
    """No task is left behind, and the loop has had nothing to complain about."""
    before, complaints = asyncio.all_tasks(), list[str]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(str(context)))
    yield
    assert not asyncio.all_tasks() - before - {asyncio.current_task()}
    gc.collect(1)
    assert not complaints
