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


@pytest.mark.slow_variants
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


@pytest.mark.parametrize(("table", "query"), [("queues", "list"), ("handler_waits", "load")])
async def test_handler_that_finishes_during_the_check_is_not_reported(
    table: str, query: str, make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stuck_handlers, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 3600)
    may_finish = asyncio.Event()

    @aj.job("stuck:child", queue="children")
    async def child() -> None:
        await may_finish.wait()

    @aj.job("stuck:parent")
    async def parent() -> None:
        await (await child.dispatch()).result()

    async with make_runtime(parent, child, queues={"default": 1, "children": 2}) as runtime:
        worker = get_session(runtime).worker
        assert worker is not None
        monitor = worker.maintenance.periodics["stuck handlers"]
        queries = getattr(get_session(runtime).store, table)
        run_query = getattr(queries, query)

        async def run_query_slowly(*arguments: Any) -> Any:
            rows = await run_query(*arguments)
            if not arguments:  # Only the monitor reads every row.
                may_finish.set()
                await last.result()
            return rows

        first = await parent.dispatch()
        last = await parent.dispatch()
        running = worker.executor.running
        await until(lambda: first.id in running and running[first.id].is_waiting)
        monkeypatch.setattr(queries, query, run_query_slowly)
        monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 0)
        await may_finish.wait()
        calls = monitor.calls
        await until(lambda: monitor.calls >= calls + 2)
    assert "has no free slots" not in caplog.text
