"""The wake-ups of a run that waits for many children are coalesced."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.executor import Executor
from actorjobs._store.durable import wakeups
from actorjobs.testing.harness import JobHarness

DAY = 86400

pytestmark = pytest.mark.usefixtures("handler_does_io")


@aj.job("fan-out:child", queue="children")
async def child(fails: bool = False) -> None:
    if fails:
        raise aj.Fail("The child has failed.")


@aj.job("fan-out:parent")
async def parent(ctx: aj.DurableContext, groups: list[list[str]], sleep: float) -> None:
    async def wait(ids: list[str]) -> None:
        with suppress(aj.RunFailed):
            await ctx.wait_any(ids[0], *map(child.handle, ids))

    await ctx.gather(*map(wait, groups), ctx.wait_for("note"), ctx.sleep("timer", sleep))


@pytest.fixture
async def runtime(every_url: str, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[aj.Runtime]:
    monkeypatch.setattr(wakeups, "DELAY_PER_WAIT", timedelta(seconds=1))  # Ten waits then exceed the cap.
    async with aj.Runtime(store=every_url, jobs=[parent, child], clock=clock) as runtime:
        yield runtime


async def start(runtime: aj.Runtime, *groups: list[str], pending: int = 10, sleep: float = DAY) -> Any:
    slow = await runtime.dispatch_many([child.options(delay=DAY).envelope() for _ in range(pending)])
    return await parent.dispatch([*groups, *([run.id] for run in slow)], sleep)


async def finish_in(*delays: float, fails: bool = False) -> list[str]:
    return [(await child.options(delay=delay).dispatch(fails)).id for delay in delays]


async def count_replays(handle: aj.RunHandle[Any]) -> int:
    return (await handle.run()).attempt - 1


@pytest.mark.slow_variants
@pytest.mark.parametrize("fails", [False, True])
async def test_children_share_a_wakeup(runtime: aj.Runtime, clock: aj.VirtualClock, fails: bool) -> None:
    handle = await start(runtime, *([run_id] for run_id in await finish_in(2, 3, 6, fails=fails)))
    await clock.advance(60)
    first, second = await runtime.runs.attempts(handle.id)
    assert (second.started_at - first.started_at).total_seconds() == pytest.approx(7, abs=0.1)


async def test_wait_any_is_one_wait(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    handle = await start(runtime, await finish_in(2, DAY), await finish_in(DAY, DAY), pending=8)
    await clock.advance(2)
    assert await count_replays(handle) == 1


@pytest.mark.slow
@pytest.mark.parametrize("event", ["message", "cancellation", "timer"])
async def test_other_events_overtake_a_delayed_wakeup(runtime: aj.Runtime, clock: aj.VirtualClock, event: str) -> None:
    handle = await start(runtime, await finish_in(2), sleep=4 if event == "timer" else DAY)
    await clock.advance(3)
    assert await count_replays(handle) == 0
    await cause(runtime, handle.id, event)
    await clock.advance(1 if event == "timer" else 0)
    assert await count_replays(handle) == 1


async def cause(runtime: aj.Runtime, run_id: str, event: str) -> None:
    if event == "message":
        await runtime.runs.send(run_id, "note")
    elif event == "cancellation":
        await runtime.runs.cancel(run_id)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("event", "delay"), [("none", 5), ("message", 0), ("cancellation", 0), ("timer", 3)])
async def test_child_finishes_during_a_suspension(
    runtime: aj.Runtime, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch, event: str, delay: int
) -> None:
    ids = await finish_in(DAY)
    finish = Executor.finish

    async def finish_late(executor: Executor, attempt: Any, result: Any) -> Any:
        if attempt.claim.attempt == 1:
            await runtime.runs.cancel(ids[0])
            while not any(await executor.services.store.journal.poll([attempt.claim.run_id])):
                await executor.services.store.dependencies.unblock(ids, [])
            await cause(runtime, attempt.claim.run_id, event)
        return await finish(executor, attempt, result)

    monkeypatch.setattr(Executor, "finish", finish_late)
    handle = await start(runtime, ids, sleep=3 if event == "timer" else DAY)
    await clock.advance(60)
    first, second = await runtime.runs.attempts(handle.id)
    assert (second.started_at - first.started_at).total_seconds() == pytest.approx(delay, abs=0.1)


@pytest.mark.slow
async def test_harness_needs_no_extra_time(sqlite_url: str) -> None:
    async with JobHarness(parent, child, store=sqlite_url) as harness:
        handle = await start(harness.runtime, await finish_in(2))
        await harness.advance(2)
        assert await count_replays(handle) == 1
