"""The application's context manager is entered and left in one task, whichever tasks open and close the runtime."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest

from actorjobs._runtime.app_context import AppContext
from tests.tasks.conftest import loop_turns


async def test_entered_and_left_in_one_task() -> None:
    tasks: list[object] = []

    @asynccontextmanager
    async def services() -> AsyncGenerator[str]:
        tasks.append(asyncio.current_task())
        yield "services"
        tasks.append(asyncio.current_task())

    app = AppContext(services)
    await asyncio.create_task(app.start())
    assert app.value == "services"
    await asyncio.create_task(app.stop())
    await app.stop()
    assert len(tasks) == 2
    assert tasks[0] is tasks[1]


async def test_what_entering_or_leaving_raises_comes_out() -> None:
    @asynccontextmanager
    async def broken(when: str) -> AsyncGenerator[None]:
        if when == "entering":
            raise ValueError(when)
        yield
        raise ValueError(when)

    entering, leaving = AppContext(lambda: broken("entering")), AppContext(lambda: broken("leaving"))
    with pytest.raises(ValueError, match="entering"):
        await entering.start()
    await entering.stop()
    await leaving.start()
    with pytest.raises(ValueError, match="leaving"):
        await leaving.stop()


async def test_a_canceled_start_is_undone() -> None:
    @asynccontextmanager
    async def slow() -> AsyncGenerator[None]:
        await asyncio.Event().wait()
        yield

    app = AppContext(slow)
    start = asyncio.create_task(app.start())
    await loop_turns(3)
    start.cancel()
    await asyncio.wait({start})
    assert start.cancelled()
    await app.stop()
