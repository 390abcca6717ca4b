"""Handlers that wait for other runs of their own queue."""

from __future__ import annotations

import asyncio
from typing import Any

import anyio.from_thread
import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime

running = 0
max_running = 0


@aj.job("waiting:child", queue="family")
async def child(n: int) -> int:
    global running, max_running
    running += 1
    max_running = max(max_running, running)
    await asyncio.sleep(0.01)
    running -= 1
    return n


@aj.job("waiting:parent", queue="family")
async def parent(ctx: aj.JobContext, n: int) -> int:
    """Wait for several runs concurrently, which lends only one slot."""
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


@aj.job("waiting:leak_task", queue="family")
async def leak_task(ctx: aj.JobContext) -> None:
    """Leave behind a task that waits for a run that never finishes."""
    run = await ctx.dispatch(child.envelope(1).model_copy(update={"delay": 3600.0}))
    leaked_tasks.append(asyncio.create_task(run.result()))
    await asyncio.sleep(0.05)


leaked_tasks: list[asyncio.Task[int]] = []


@pytest.mark.long
@pytest.mark.parametrize(("job", "result"), [(parent, 3), (grandparent, 3), (reader, 1), (isolated, 3)])
async def test_waiting_handlers_lend_their_slots(make_runtime: MakeRuntime, job: Any, result: int) -> None:
    global max_running
    max_running = 0
    jobs = [child, parent, grandparent, reader, isolated]
    async with make_runtime(*jobs, queues={"family": 2}) as runtime:
        runs = await runtime.dispatch_many([job.envelope(3) for _ in range(5)])
        assert await asyncio.gather(*(run.result(timeout=60) for run in runs)) == [result] * 5
        assert max_running <= 5 + 2
        assert runtime.statistics()["family"].concurrency == 2


async def test_leaked_task_does_not_lend_slot(make_runtime: MakeRuntime) -> None:
    async with make_runtime(child, leak_task, queues={"family": 1}) as runtime:
        await (await leak_task.dispatch()).result(timeout=60)
        global max_running
        max_running = 0
        runs = await runtime.dispatch_many([child.envelope(n) for n in range(10)])
        await asyncio.gather(*(run.result(timeout=60) for run in runs))
        assert max_running == 1
        leaked_tasks.pop().cancel()
