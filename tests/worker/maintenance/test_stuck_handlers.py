"""The warning about a queue whose handlers are all stuck."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._runtime.internals import get_session
from actorjobs._worker.maintenance import stuck_handlers
from tests.conftest import MakeRuntime
from tests.support.waiting import until

may_return = threading.Event()


def call_slow_service() -> None:
    stuck_handlers.LONG_SECONDS = 0  # The warning must not precede this call.
    may_return.wait()


@aj.job("stuck:handler")
def in_handler() -> None:
    call_slow_service()


@aj.job("stuck:step")
async def in_step(ctx: aj.DurableContext) -> None:
    await ctx.step("call", call_slow_service)


@aj.job("stuck:both")
def in_step_of_def_handler(ctx: aj.DurableContext) -> None:
    ctx.step_sync("call", call_slow_service)


@aj.job("stuck:abandoned")
async def after_thread(ctx: aj.DurableContext) -> None:
    with suppress(aj.StepFailed):
        await ctx.options(timeout=0.01, retry=aj.Retry(1)).step("call", may_return.wait)
    stuck_handlers.LONG_SECONDS = 0
    await until(may_return.is_set)


@pytest.mark.parametrize("job", [in_handler, in_step, in_step_of_def_handler, after_thread])
async def test_warning_shows_where_the_handler_is_blocked(
    job: Any, make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stuck_handlers, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 3600)
    monkeypatch.setattr("actorjobs._support.threads.MIN_THREAD_WAIT_SECONDS", 0)
    may_return.clear()
    async with make_runtime(job, queues={"default": 1}):
        try:
            await job.dispatch()
            await job.dispatch()
            await until(lambda: "has no free slots" in caplog.text)
        finally:
            may_return.set()
    assert ("in after_thread" if job is after_thread else "in call_slow_service") in caplog.text


async def test_handler_that_finishes_during_the_check_is_not_reported(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stuck_handlers, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 3600)
    may_finish = asyncio.Event()

    @aj.job("stuck:wait")
    async def wait() -> None:
        await may_finish.wait()

    async with make_runtime(wait, queues={"default": 1}) as runtime:
        worker = get_session(runtime).worker
        assert worker is not None
        monitor = worker.maintenance.periodics["stuck handlers"]
        queues = get_session(runtime).store.queues
        list_queues = queues.list

        async def list_slowly() -> Any:
            listed = await list_queues()
            may_finish.set()
            await last.result()
            return listed

        await wait.dispatch()
        last = await wait.dispatch()
        monkeypatch.setattr(queues, "list", list_slowly)
        monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 0)
        await may_finish.wait()
        calls = monitor.calls
        await until(lambda: monitor.calls >= calls + 2)
    assert "has no free slots" not in caplog.text
