"""Tests for the embedded runtime under a virtual clock."""

from __future__ import annotations

import asyncio
import time
from datetime import timedelta
from itertools import pairwise

import pytest
from pydantic import BaseModel
from sqlalchemy import text

import actorjobs as aj
from actorjobs._worker.idle import IdleCheck
from tests.conftest import MakeRuntime


class Work(BaseModel):
    n: int = 0


async def test_idle_time_advances_in_one_step(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[bool] = []
    wait = IdleCheck.wait

    async def counted(idle: IdleCheck, is_after_test: bool) -> None:
        steps.append(is_after_test)
        await wait(idle, is_after_test)

    monkeypatch.setattr(IdleCheck, "wait", counted)
    clock = aj.VirtualClock()
    async with make_runtime(clock=clock):
        await clock.advance(days=30)
    assert steps == [True, True]


@pytest.mark.slow
async def test_result_timeout_suggests_advancing_the_clock(make_runtime: MakeRuntime) -> None:
    @aj.job("test:later")
    async def later(payload: Work) -> None: ...

    async with make_runtime(later, clock=aj.VirtualClock()):
        handle = await later.dispatch(Work(), delay=60)
        with pytest.raises(aj.ResultTimeout, match=r"call `advance\(\)`"):
            await handle.result(timeout=0.2)


@pytest.mark.slow
async def test_long_retry_delays_elapse_instantly_and_exactly(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    started_at: list[float] = []

    @aj.job("test:fail", retry=aj.Retry(attempts=4, backoff=aj.Custom(10, 600, 3600)))
    async def fail(payload: Work) -> None:
        started_at.append(clock.monotonic())
        raise ValueError

    async with make_runtime(fail, clock=clock) as runtime:
        handle = await fail.dispatch(Work(), delay=timedelta(minutes=5))
        await clock.advance(minutes=4, seconds=59)
        assert started_at == []
        await clock.advance(seconds=1.1)
        assert len(started_at) == 1
        await clock.advance(hours=2)
        run = await runtime.runs.get(handle.id)
    assert run.state is aj.RunState.DEAD_LETTERED
    delays = [later - earlier for earlier, later in pairwise(started_at)]
    assert delays == pytest.approx([10, 600, 3600], abs=0.05)
    assert all(delay >= exact for delay, exact in zip(delays, (10, 600, 3600), strict=True))
    assert run.failed_at is not None
    assert (run.failed_at - run.inserted_at).total_seconds() == pytest.approx(300 + 610 + 3600, abs=0.2)


@pytest.mark.slow
async def test_timeouts_and_expiry_follow_the_virtual_clock(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()

    @aj.job("test:hang", timeout=30, retry=aj.Retry(attempts=1))
    async def hang(payload: Work) -> None:
        await asyncio.Event().wait()

    @aj.job("test:never", queue="paused")
    async def never(payload: Work) -> None: ...

    async with make_runtime(hang, never, clock=clock) as runtime:
        await runtime.queues.pause("paused")
        await clock.advance(seconds=1)
        hung = await hang.dispatch(Work())
        stale = await never.dispatch(Work(), expires_in=20)
        await clock.advance(seconds=15)
        assert (await hung.run()).state is aj.RunState.RUNNING
        await clock.advance(seconds=20)
        assert (await hung.run()).errors[0].name == "AttemptTimedOut"
        assert (await stale.run()).state is aj.RunState.EXPIRED


@pytest.mark.slow
async def test_due_runs_finish_before_time_advances(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()

    @aj.job("test:chain")
    async def chain(payload: Work, ctx: aj.JobContext) -> int:
        await asyncio.sleep(0.005)
        if payload.n:
            await ctx.dispatch(chain, Work(n=payload.n - 1))
        return payload.n

    async with make_runtime(chain, clock=clock) as runtime:
        await chain.dispatch(Work(n=10))
        await clock.settle()
        counts = (await runtime.runs.counts()).states
        assert counts[aj.RunState.SUCCEEDED] == 11
        assert clock.monotonic() == 0.0


@pytest.mark.slow
async def test_time_does_not_move_because_the_machine_is_busy(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    started_at: list[float] = []

    @aj.job("test:held-up")
    async def slow(payload: Work) -> None:
        for _ in range(20):
            time.sleep(0.06)  # Simulate CPU contention.
            await asyncio.sleep(0)
        started_at.append(clock.monotonic())

    async with make_runtime(slow, clock=clock):
        await slow.dispatch(Work(), delay=10)
        await clock.advance(days=1)
    assert started_at == pytest.approx([10], abs=0.05)


async def test_a_run_that_was_locked_when_it_became_due_is_performed(any_url: str, make_runtime: MakeRuntime) -> None:
    @aj.job("test:locked")
    async def locked(payload: Work) -> None: ...

    clock = aj.VirtualClock()
    async with make_runtime(locked, clock=clock, store=any_url) as runtime:
        run = await locked.dispatch(Work(), delay=60)
        # The store takes the same lock when a message is sent to the run.
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("SELECT id FROM actorjobs_runs FOR UPDATE"))
            await clock.advance(90)
        await clock.settle()
        assert (await run.run()).state is aj.RunState.SUCCEEDED
