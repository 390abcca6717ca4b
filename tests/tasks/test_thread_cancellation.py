"""Canceling the caller of a `def` handler has the same effect with every version of anyio."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import anyio
import pytest

import actorjobs as aj
from actorjobs.errors import AttemptTimedOut
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until

started = threading.Event()
may_finish = threading.Event()


@pytest.fixture(autouse=True)
def reset() -> Iterator[None]:
    started.clear()
    may_finish.clear()
    yield
    may_finish.set()


@aj.job("test:block")
def block() -> str:
    started.set()
    may_finish.wait(TIMEOUT_SECONDS)
    try:
        anyio.from_thread.check_cancelled()
    except asyncio.CancelledError:
        return "canceled"
    return "finished"


async def test_inline_timeout_does_not_wait_for_the_thread(make_runtime: MakeRuntime) -> None:
    while not started.is_set():  # The attempt can time out before its thread has started.
        with pytest.raises(AttemptTimedOut):
            await make_runtime(block).perform_envelope(block.options(timeout=0.05).envelope())


async def test_cancel_scope_in_middleware_waits_for_the_thread(make_runtime: MakeRuntime) -> None:
    scope = anyio.CancelScope()

    async def in_scope(ctx: aj.JobContext, call_next: Any) -> Any:
        with scope:
            return await call_next(ctx)

    async with make_runtime(block, middleware=[in_scope]):
        handle = await block.dispatch()
        await until(started.is_set)
        scope.cancel()
        may_finish.set()
        assert await handle.result(TIMEOUT_SECONDS) == "canceled"
