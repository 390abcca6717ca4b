"""A pool stays bounded, and keeps working, while its handlers wait for other runs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import anyio.from_thread
import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._engine import crew, fetcher
from actorjobs._model.wait_graph import MAX_BRANCHES
from actorjobs._worker.waits import loans
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

live = Counter[str]()
peaks = Counter[str]()
gates = Counter[str]()
"""The gates that are open."""
runtimes: list[aj.Runtime] = []


@pytest.fixture(autouse=True)
def reset_globals() -> Iterator[None]:
    yield
    for collection in (live, peaks, gates, runtimes):
        collection.clear()


@contextmanager
def counted(kind: str) -> Generator[None]:
    live[kind] += 1
    peaks[kind] = max(peaks[kind], live[kind])
    try:
        yield
    finally:
        live[kind] -= 1


class Connection(aj.Actor):
    async def on_start(self) -> None:
        self.count = counted("actor")
        self.count.__enter__()

    async def on_stop(self) -> None:
        self.count.__exit__(None, None, None)


class Item(BaseModel):
    number: int


@aj.job("waits:child")
async def child(ctx: aj.JobContext, number: int = 0) -> int:
    with counted("child"):
        await ctx.write_stream(number)
        return number + 1


@aj.job("waits:gated", queue="other")
async def gated() -> None:
    await until(lambda: gates["gated"])


@aj.job("waits:saga")
async def saga(ctx: aj.DurableContext) -> int:
    return await ctx.wait_for(await ctx.dispatch("child", child))


@aj.job("waits:limited", limits=aj.Concurrency(1))
async def limited() -> int:
    with counted("limited"):
        await asyncio.sleep(0)
        return peaks["limited"]


@aj.job("waits:ordered", limits=aj.Ordered(by="key"))
async def ordered(key: str) -> int:
    gates[key] += 1
    return gates[key]


@aj.job("waits:chunked", chunk=aj.Chunk(2, wait=0.01))
async def chunked(items: list[Item]) -> list[int]:
    return [1] * len(items)


async def await_result(ctx: aj.JobContext) -> int:
    return await (await child.dispatch()).result()


async def await_many(ctx: aj.JobContext) -> int:
    runs = [await job.dispatch() for job in (child, limited) for _ in range(3)]
    return max(await asyncio.gather(*(run.result() for run in runs)))


async def await_chain(ctx: aj.JobContext) -> int:
    return await (await aj.chain(child.step(-1), child.step()).dispatch()).result()


async def await_batch(ctx: aj.JobContext) -> int:
    async with runtimes[-1].batch("parts") as batch:
        await batch.dispatch(child)
    return [info async for info in runtimes[-1].batches.events(batch.id)][-1].done


async def await_stream(ctx: aj.JobContext) -> int:
    return len([entry async for entry in (await child.dispatch()).read_stream()])


async def await_events(ctx: aj.JobContext) -> int:
    return len([entry async for entry in (await child.dispatch()).events() if entry.event == "started"])


async def await_saga(ctx: aj.JobContext) -> int:
    return await (await saga.dispatch()).result()


async def await_last_in_order(ctx: aj.JobContext) -> int:
    *_, last = [await ordered.dispatch(ctx.run_id) for _ in range(3)]
    return await last.result() - 2


async def await_chunk(ctx: aj.JobContext) -> int:
    return await (await chunked.dispatch(Item(number=1))).result()


WAITS: dict[str, Callable[[aj.JobContext], Awaitable[int]]] = {
    name.removeprefix("await_"): function for name, function in globals().items() if name.startswith("await_")
}


@aj.job("waits:parent", retries=0, priority=9)
async def parent(ctx: aj.JobContext, wait: str = "result") -> int:
    with counted("parent"):
        return await WAITS[wait](ctx)


@aj.job("waits:plain", retries=0, priority=9)
def plain(ctx: aj.JobContext) -> int:
    return anyio.from_thread.run(ctx.dispatch_sync(child).result)


@aj.job("waits:isolated", retries=0, priority=9, isolation="process")
async def isolated() -> int:
    return await (await child.dispatch()).result()


@aj.job("waits:in-step", retries=0, priority=9)
async def in_step(ctx: aj.DurableContext) -> int:
    return await ctx.step("wait", await_result, ctx)


@aj.job("waits:in-chunk", retries=0, priority=9, chunk=aj.Chunk(2, wait=0.01))
async def in_chunk(items: list[Item]) -> list[int]:
    return [await (await child.dispatch()).result()] * len(items)


@aj.job("waits:for", retries=0)
async def waits_for(ctx: aj.JobContext, run_ids: list[str]) -> None:
    with counted(ctx.queue):
        await asyncio.gather(*(runtimes[-1].runs.wait(run_id) for run_id in run_ids))


JOBS = [child, gated, saga, limited, ordered, chunked, parent, waits_for]


@pytest.fixture
def make_worker(make_runtime: MakeRuntime) -> Callable[..., aj.Runtime]:
    def make(*jobs: Any, **queues: Any) -> aj.Runtime:
        runtimes.append(make_runtime(*JOBS, *jobs, queues={"other": 1, **queues}, grace=0))
        return runtimes[-1]

    return make


async def finish(runs: Any) -> list[Any]:
    return [await run.result(timeout=TIMEOUT_SECONDS) for run in runs]


@pytest.mark.slow_variants
@pytest.mark.parametrize("wait", WAITS)
async def test_backlog_of_parents_stays_within_the_bound(make_worker: Any, wait: str) -> None:
    async with make_worker(default=aj.Queue(2, actor=Connection)) as runtime:
        runs = await runtime.dispatch_many([parent.options(tenant=f"t{n % 2}").envelope(wait) for n in range(6)])
        assert await finish(runs) == [1] * 6
    assert peaks["parent"] <= 2
    assert peaks["actor"] <= 4


@pytest.mark.slow
@pytest.mark.parametrize("job", [plain, isolated, in_step, in_chunk])
async def test_every_kind_of_handler_lends_its_slot_to_its_child(make_worker: Any, job: Any) -> None:
    arguments = [Item(number=1)] if job is in_chunk else []
    async with make_worker(job, default=1) as runtime:
        runs = await runtime.dispatch_many([job.envelope(*arguments) for _ in range(4)])
        assert await finish(runs) == [1] * 4
    assert peaks["child"] == 1


async def test_slot_goes_to_a_needed_run_but_not_to_the_backlog(make_worker: Any) -> None:
    async with make_worker(default=1) as runtime:
        await runtime.queues.pause("default")
        slow = await gated.dispatch()
        backlog = await child.options(priority=8).dispatch()
        needed = await child.options(priority=0).dispatch()
        waiter = await waits_for.options(priority=9).dispatch([slow.id, needed.id])
        await runtime.queues.resume("default")
        await finish([needed])
        assert (await backlog.run()).state is aj.RunState.QUEUED
        gates["gated"] = 1
        await finish([waiter, backlog])


async def test_awaited_runs_that_wait_in_turn_share_one_level(make_worker: Any) -> None:
    async with make_worker(default=2, roots=1).client() as client:
        slow = await gated.dispatch()
        leaf = await child.options(priority=0).dispatch()
        runs = await client.dispatch_many([waits_for.envelope([slow.id, leaf.id]) for _ in range(6)])
        root = await waits_for.options(queue="roots").dispatch([run.id for run in runs])
        await client.queues.pause("default")
        async with make_worker(default=2, roots=1) as runtime:
            await becomes(lambda: runtime.store.handler_waits.has_waits([root.id]))
            await runtime.queues.resume("default")
            await finish([leaf])  # The lender has started all that it can.
            gates["gated"] = 1
            await finish([root])
    assert peaks["default"] == 2


@pytest.mark.slow
async def test_worker_lends_to_a_run_that_a_handler_on_another_worker_needs(make_worker: Any) -> None:
    async with make_worker(default=1, second=1).client() as client:
        leaf = await child.options(priority=0).dispatch()
        middle = await waits_for.options(queue="second").dispatch([leaf.id])
        root = await waits_for.options(priority=9).dispatch([middle.id])
        backlog = await client.dispatch_many([waits_for.envelope([middle.id]) for _ in range(3)])
        async with AsyncExitStack() as stack:
            for queue in ("second", "default"):
                worker = make_worker(default=1, second=1)
                await worker.open(only={queue: None})
                stack.push_async_callback(worker.close)
            await finish([root, *backlog])
    assert peaks["default"] == 1


async def test_prefetched_child_starts_without_losing_an_attempt(
    make_worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher, "PREFETCH_THRESHOLD_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(crew, "PREFETCH_SECONDS", TIMEOUT_SECONDS)
    async with make_worker(default=1).client():
        needed = await child.dispatch()
        waiter = await waits_for.options(priority=9).dispatch([needed.id])
        async with make_worker(default=1):
            await finish([waiter])
            assert (await needed.run()).attempt == 1


async def test_extra_actor_serves_many_children_and_then_stops(
    make_worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loans, "LINGER_SECONDS", TIMEOUT_SECONDS)
    async with make_worker(default=aj.Queue(1, actor=Connection)) as runtime:
        await finish(await runtime.dispatch_many([parent.envelope() for _ in range(3)]))
        children = await runtime.runs.list(job=child.name)
        assert {attempt.actor for run in children for attempt in await runtime.runs.attempts(run.id)} == {"default/2"}
        monkeypatch.setattr(loans, "LINGER_SECONDS", 0)
        await until(lambda: live["actor"] == 1)


async def test_extra_actor_keeps_its_own_index_when_the_pool_grows(make_worker: Any) -> None:
    indexes: list[int] = []

    class Numbered(aj.Actor):
        async def on_start(self) -> None:
            indexes.append(self.index)

    async with make_worker(default=aj.Queue(1, actor=Numbered)) as runtime:
        await finish([await parent.dispatch()])
        await runtime.queues.scale("default", 3)
        await until(lambda: len(indexes) == 4)
    assert sorted(indexes) == [0, 1, 2, 10_000]


@pytest.mark.slow
async def test_due_run_starts_behind_any_number_of_delayed_runs(make_worker: Any) -> None:
    async with make_worker(default=1) as runtime:
        await runtime.queues.pause("default")
        delayed = await runtime.dispatch_many([child.options(delay=3600).envelope() for _ in range(MAX_BRANCHES + 1)])
        due = await child.options(priority=0).dispatch()
        await waits_for.dispatch([run.id for run in (*delayed, due)])
        await runtime.queues.resume("default")
        assert await finish([due]) == [1]


async def test_child_starts_although_a_slot_of_its_pool_keeps_failing(make_worker: Any) -> None:
    class OneBrokenDevice(aj.Actor):
        async def on_start(self) -> None:
            if self.index == 1:
                raise OSError("No such device.")

    async with make_worker(default=aj.Queue(2, actor=OneBrokenDevice)):
        assert await finish([await parent.dispatch()]) == [1]


async def test_task_that_outlives_its_handler_lends_nothing(make_runtime: MakeRuntime) -> None:
    leaked: list[asyncio.Task[int]] = []

    @aj.job("waits:leaks")
    async def leaks(ctx: aj.JobContext) -> None:
        leaked.append(asyncio.create_task((await child.options(delay=3600).dispatch()).result()))
        await becomes(lambda: runtime.store.handler_waits.has_waits([ctx.run_id]))

    async with make_runtime(child, leaks, queues={"default": 1}) as runtime:
        run = await leaks.dispatch()
        await finish([run, *await runtime.dispatch_many([child.envelope() for _ in range(3)])])
        assert peaks["child"] == 1

        async def is_removed() -> bool:
            return not await runtime.store.handler_waits.has_waits([run.id])

        await becomes(is_removed)
        leaked.pop().cancel()
