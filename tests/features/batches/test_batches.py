"""Filling, monitoring and managing batches through the public API."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from pydantic import BaseModel

import actorjobs as aj
from tests.conftest import MakeRuntime

seen: list[str] = []


@pytest.fixture(autouse=True)
def _reset() -> None:
    seen.clear()


class Part(BaseModel):
    n: int


@aj.job("test:part", queue="parts", retry=aj.Retry(attempts=1))
async def part(payload: Part, ctx: aj.JobContext) -> int:
    if payload.n < 0 and ctx.attempt == 1:
        raise ValueError("too little")
    if payload.n == 100:
        assert ctx.batch is not None
        await ctx.batch.dispatch(part, Part(n=1))
    return payload.n


@aj.job("test:total", queue="callbacks")
async def total(ctx: aj.JobContext, title: str = "total") -> int:
    assert ctx.batch is not None
    result = sum([run.result async for run in ctx.batch.runs("succeeded")])
    seen.append(f"{title} {result}")
    return result


@aj.job("test:alert", queue="callbacks")
async def alert(ctx: aj.JobContext) -> None:
    assert ctx.batch is not None
    seen.append(f"alert, {(await ctx.batch.progress()).failed} failed")


@aj.job("test:clean-up", queue="callbacks")
async def clean_up() -> None:
    seen.append("clean-up")


JOBS = (part, total, alert, clean_up)


async def ended(runtime: aj.Runtime, batch: aj.types.Batch) -> aj.types.BatchInfo:
    async with asyncio.timeout(60):
        return [info async for info in runtime.batches.events(batch.id)][-1]


@pytest.mark.slow
async def test_callbacks_start_when_all_have_succeeded(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        async with runtime.batch("sum", then=total.envelope(title="sum"), catch=alert, finally_=clean_up) as batch:
            await batch.dispatch(part, Part(n=100))  # This run adds another member.
            await batch.dispatch_many([part.envelope(Part(n=n)) for n in range(2, 5)])
            run = await part.dispatch(Part(n=1000))  # This run is not a member.
        info = await ended(runtime, batch)
        assert (info.name, info.state, info.done, info.failed, info.total) == ("sum", "succeeded", 5, 0, 5)
        assert seen == ["sum 110", "clean-up"]
        assert (await run.run()).batch is None
        assert not (await runtime.runs.list(job="test:alert")).runs
        assert await (await part.dispatch(Part(n=3), after=batch)).result(timeout=60) == 3


@pytest.mark.slow
async def test_batch_continues_after_failed_runs_are_retried(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        async with runtime.batch("sum", then=total, catch=alert, finally_=clean_up) as batch:
            for n in (-1, -2, 3):
                await batch.dispatch(part, Part(n=n))
        info = await ended(runtime, batch)
        assert (info.state, info.done, info.failed) == ("failed", 1, 2)
        assert seen in (["alert, 2 failed", "clean-up"], ["alert, 1 failed", "clean-up"])
        for _ in range(2):  # The second retry is a no-op.
            await runtime.batches.retry(batch.id)
            assert (await ended(runtime, batch)).state is aj.types.BatchState.SUCCEEDED
            assert seen[2:] == ["total 0", "clean-up"]


@pytest.mark.slow
async def test_batch_continues_without_a_run_that_is_deleted_by_force(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        async with runtime.batch("sum", then=total) as batch:
            for n in (-1, 3):
                await batch.dispatch(part, Part(n=n))
        assert (await ended(runtime, batch)).state is aj.types.BatchState.FAILED
        [failed] = await runtime.runs.list(batch=batch.id, state="dead_lettered")
        await runtime.runs.delete(failed.id, force=True)
        async with asyncio.timeout(60):
            while (await batch.progress()).state is not aj.types.BatchState.SUCCEEDED:
                await asyncio.sleep(0.05)
        assert seen == ["total 3"]


@pytest.mark.slow
async def test_empty_batch_finishes_immediately_and_error_leaves_batch_open(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        async with runtime.batch("empty", then=total) as batch:
            pass
        assert (await ended(runtime, batch)).total == 0
        assert seen == ["total 0"]
        with suppress(LookupError):
            async with runtime.batch("import", key="2026-12", then=total) as first:
                await (await first.dispatch(part, Part(n=7))).result(timeout=60)
                raise LookupError
        await asyncio.sleep(0.1)
        assert (await runtime.batches.get(first.id)).state is aj.types.BatchState.OPEN
        async with runtime.batch("import", key="2026-12", then=total) as again:
            await again.dispatch(part, Part(n=8))
        assert again.id == first.id
        await ended(runtime, again)
        assert seen == ["total 0", "total 15"]
        with pytest.raises(aj.RunStateConflict, match="has finished and cannot accept more runs"):
            await again.dispatch(part, Part(n=8))
        assert [info.id for info in await runtime.batches.list(name="import")] == [first.id]


@pytest.mark.slow
async def test_inner_batch_counts_until_its_callbacks_finish(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        async with runtime.batch("outer", then=clean_up) as outer, outer.batch("inner", then=total) as inner:
            await inner.dispatch(part, Part(n=-5))
        assert (await ended(runtime, inner)).state is aj.types.BatchState.FAILED
        info = await ended(runtime, outer)
        assert (info.state, info.failed, info.total) == ("failed", 1, 1)
        assert seen == []
        await runtime.batches.retry(outer.id)
        assert (await ended(runtime, outer)).done == 1
        assert seen == ["total -5", "clean-up"]


@pytest.mark.slow
async def test_a_canceled_batch_cleans_up_and_can_be_retried(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        await runtime.queues.pause("parts")
        async with runtime.batch("sum", then=total, catch=alert, finally_=clean_up) as batch:
            await batch.dispatch(part, Part(n=1))
        info = await runtime.batches.cancel(batch.id, reason="wrong file")
        assert (info.failed, info.total) == (1, 1)
        await ended(runtime, batch)
        assert seen == ["clean-up"]
        await runtime.queues.resume("parts")
        await runtime.batches.retry(batch.id)
        assert (await ended(runtime, batch)).done == 1
        assert seen == ["clean-up", "total 1", "clean-up"]


@pytest.mark.slow
async def test_a_virtual_clock_waits_for_batches(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(*JOBS, clock=clock) as runtime:
        async with runtime.batch("sum", then=total) as batch:
            for n in range(3):
                await batch.dispatch(part, Part(n=n), delay=3600 * n)
        await clock.advance(minutes=119)
        assert ((await batch.progress()).done, seen) == (2, [])
        await clock.advance(minutes=2)
        assert seen == ["total 3"]
        assert (await batch.progress()).state is aj.types.BatchState.SUCCEEDED


async def test_rejects_callback_that_requires_arguments(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS).client() as runtime:
        with pytest.raises(aj.InvalidOption, match="then must be a job that takes no arguments"):
            async with runtime.batch("import", then=part):  # type: ignore[arg-type]
                pass
        assert await runtime.batches.list() == []
