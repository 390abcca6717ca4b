"""Handlers that wait for other runs of their own queue."""

from __future__ import annotations

import asyncio
from typing import Any

import anyio.from_thread
import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime

at_work = most_at_work = 0


@aj.job("waiting:child", queue="family")
async def child(n: int) -> int:
    global at_work, most_at_work
    at_work += 1
    most_at_work = max(most_at_work, at_work)
    await asyncio.sleep(0.01)
    at_work -= 1
    return n


@aj.job("waiting:parent", queue="family")
async def parent(ctx: aj.JobContext, n: int) -> int:
    """Waits for several at once, which lends one slot."""
    runs = [await ctx.dispatch(child, number) for number in range(n)]
    return sum(await asyncio.gather(*(run.result() for run in runs)))


@aj.job("waiting:grandparent", queue="family")
def grandparent(ctx: aj.JobContext, n: int) -> int:
    return anyio.from_thread.run(ctx.dispatch_sync(parent, n).result)


@aj.job("waiting:reader", queue="family")
async def reader(ctx: aj.JobContext, n: int) -> int:
    return len([entry async for entry in (await ctx.dispatch(child, n)).events() if entry.event == "started"])


@aj.job("waiting:isolated", queue="family", isolation="process")
async def isolated(ctx: aj.JobContext, n: int) -> int:
    return await (await ctx.dispatch(child, n)).result()


@aj.job("waiting:leaver", queue="family")
async def leaver(ctx: aj.JobContext) -> None:
    """Leaves a task behind that waits for a run that never ends."""
    run = await ctx.dispatch(child.envelope(1).model_copy(update={"delay": 3600.0}))
    left.append(asyncio.create_task(run.result()))
    await asyncio.sleep(0.05)


left: list[asyncio.Task[int]] = []


@pytest.mark.long
@pytest.mark.parametrize(("job", "result"), [(parent, 3), (grandparent, 3), (reader, 1), (isolated, 3)])
async def test_they_leave_their_slots_to_these(make_runtime: MakeRuntime, job: Any, result: int) -> None:
    global most_at_work
    most_at_work = 0
    jobs = [child, parent, grandparent, reader, isolated]
    async with make_runtime(*jobs, queues={"family": 2}) as runtime:
        runs = await runtime.dispatch_many([job.envelope(3) for _ in range(5)])
        assert await asyncio.gather(*(run.result(timeout=60) for run in runs)) == [result] * 5
        assert most_at_work <= 5 + 2
        assert runtime.statistics()["family"].concurrency == 2


async def test_a_task_that_a_handler_left_behind_lends_nothing(make_runtime: MakeRuntime) -> None:
    async with make_runtime(child, leaver, queues={"family": 1}) as runtime:
        await (await leaver.dispatch()).result(timeout=60)
        global most_at_work
        most_at_work = 0
        runs = await runtime.dispatch_many([child.envelope(n) for n in range(10)])
        await asyncio.gather(*(run.result(timeout=60) for run in runs))
        assert most_at_work == 1
        left.pop().cancel()
