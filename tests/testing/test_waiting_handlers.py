"""The harness moves its clock while a handler waits for other runs."""

from __future__ import annotations

import asyncio
from typing import Any

import anyio.from_thread
import pytest

import actorjobs as aj
from actorjobs._worker import idle
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import TIMEOUT_SECONDS

LIMIT = aj.Concurrency(1, key="shared")


@aj.job("waiting:child")
async def child(ctx: aj.JobContext) -> int:
    await ctx.write_stream(1)
    return 1


@aj.job("waiting:result")
async def awaits_result() -> int:
    return await (await child.options(delay=600).dispatch()).result()


@aj.job("waiting:thread")
def awaits_in_thread(ctx: aj.JobContext) -> int:
    return anyio.from_thread.run(ctx.dispatch_sync(child.options(delay=600)).result)


@aj.job("waiting:events")
async def awaits_events() -> int:
    run = await child.options(delay=600).dispatch()
    return len([entry async for entry in run.events() if entry.event == "started"])


@aj.job("waiting:stream")
async def awaits_stream() -> int:
    return len([entry async for entry in (await child.options(delay=600).dispatch()).read_stream()])


@aj.job("waiting:deadlocked", limits=LIMIT, timeout=600, retries=0)
async def deadlocked(is_parent: bool = True) -> None:
    if is_parent:
        await (await deadlocked.dispatch(False)).result()


@pytest.fixture(autouse=True)
def never_give_up_on_io(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the test if a waiting handler counts as doing I/O."""
    monkeypatch.setattr(idle, "IO_SECONDS", 2 * TIMEOUT_SECONDS)


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [awaits_result, awaits_in_thread, awaits_events, awaits_stream])
async def test_advance_reaches_a_delayed_child_on_a_file(job: Any, runs_url: str) -> None:
    async with JobHarness(job, child, store=runs_url, queues={"default": 1}) as jobs, asyncio.timeout(TIMEOUT_SECONDS):
        run = await job.dispatch()
        await jobs.advance(minutes=30)
        assert (await run.run()).result == 1


@pytest.mark.slow
async def test_advance_reaches_the_timeout_of_a_deadlocked_handler(runs_url: str) -> None:
    async with JobHarness(deadlocked, child, store=runs_url, queues={"default": 1}) as jobs:
        run = await deadlocked.dispatch()
        await child.options(priority=0).dispatch()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await jobs.advance(minutes=30)
        assert (await run.run()).state is aj.RunState.DEAD_LETTERED
