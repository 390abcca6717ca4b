"""The app context is entered and exited in one task, whichever tasks start and stop it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest

from actorjobs._runtime.app_context import AppContext
from tests.tasks.conftest import loop_turns


async def test_context_is_entered_and_exited_in_one_task() -> None:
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


async def test_errors_on_enter_and_exit_propagate() -> None:
    @asynccontextmanager
    async def broken(when: str) -> AsyncGenerator[None]:
        if when == "entering":
            raise ValueError(when)
        yield
        raise ValueError(when)

    entering = AppContext(lambda: broken("entering"))
    exiting = AppContext(lambda: broken("exiting"))
    with pytest.raises(ValueError, match="entering"):
        await entering.start()
    await entering.stop()
    await exiting.start()
    with pytest.raises(ValueError, match="exiting"):
        await exiting.stop()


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
