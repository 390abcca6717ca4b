"""Timeouts and warnings after a pause in a debugger."""

from __future__ import annotations

import asyncio
import inspect
import io
import pdb
import threading
from random import Random
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._runtime.internals import get_session
from actorjobs._support.debugger import detect_pause
from actorjobs._tasks import Periodic
from tests.support.waiting import TIMEOUT_SECONDS, until


class BriefDebugger(pdb.Pdb):
    def cmdloop(self, intro: object = None) -> None:
        assert detect_pause()  # On a real clock, the heartbeat thread makes this call.


def pause_briefly() -> None:
    debugger = BriefDebugger(stdout=io.StringIO(), readrc=False)
    debugger.reset()
    debugger.interaction(inspect.currentframe(), None)


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["async", "def", "durable", "step"])
async def test_only_a_paused_attempt_outlives_its_timeout(
    sqlite_url: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._worker.idle.BUSY_SECONDS", 0)  # Advance the clock while the handler runs.
    started = threading.Event()
    finish = threading.Event()

    def work(ctx: aj.JobContext, pause: bool) -> None:
        if pause:
            pause_briefly()
        started.set()
        finish.wait(TIMEOUT_SECONDS)
        ctx.check_canceled()

    async def on_loop(ctx: aj.JobContext, pause: bool) -> None:
        await asyncio.to_thread(work, ctx, pause)

    async def durable(ctx: aj.DurableContext, pause: bool) -> None:
        await on_loop(ctx, pause)

    async def in_step(ctx: aj.DurableContext, pause: bool) -> None:
        await ctx.step("work", on_loop, ctx, pause)

    handlers: dict[str, Any] = {"async": on_loop, "def": work, "durable": durable, "step": in_step}
    job: Any = aj.job("charge", timeout=30, retry=aj.Retry(attempts=1))(handlers[kind])
    clock = aj.VirtualClock()
    async with aj.Runtime(jobs=[job], store=sqlite_url, clock=clock) as runtime:
        for pause, state in ((True, "succeeded"), (False, "dead_lettered")):
            started.clear()
            finish.clear()
            handle = await job.dispatch(pause)
            await until(started.is_set)
            await clock.advance(60)
            finish.set()
            assert (await runtime.runs.wait(handle.id)).state == state


@pytest.mark.parametrize("pause", [True, False])
async def test_paused_handler_is_not_reported_as_stuck(
    sqlite_url: str, pause: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("actorjobs._worker.maintenance.stuck_handlers.LONG_SECONDS", 0)
    started = asyncio.Event()
    finish = asyncio.Event()

    @aj.job("charge")
    async def charge() -> None:
        if pause:
            pause_briefly()
        started.set()
        await finish.wait()

    monkeypatch.setattr("actorjobs._worker.maintenance.stuck_handlers.CHECK_INTERVAL", 0.01)
    async with aj.Runtime(jobs=[charge], store=sqlite_url, queues={"default": 1}) as runtime:
        await charge.dispatch()
        await started.wait()
        await charge.dispatch()
        worker = get_session(runtime).worker
        assert worker is not None
        monitor = worker.maintenance.periodics["stuck handlers"]
        calls = monitor.calls
        await until(lambda: monitor.calls >= calls + 2)
        assert ("has no free slots" in caplog.text) is not pause
        finish.set()


async def test_periodic_call_that_spans_a_pause_fails_quietly(caplog: pytest.LogCaptureFixture) -> None:
    async def time_out() -> None:
        if not periodic.calls:
            pause_briefly()
        raise TimeoutError

    periodic = Periodic(name="sweep", fn=time_out, interval=60, clock=aj.VirtualClock(), random=Random(0))
    periodic.start()
    await until(lambda: periodic.calls == 1)
    assert not caplog.records
    periodic.run_soon()
    await until(lambda: periodic.calls == 2)
    await periodic.stop()
    assert "Task 'sweep' failed" in caplog.text
