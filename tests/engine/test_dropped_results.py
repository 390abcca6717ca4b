"""A worker warns if a handler returns a value after `complete_in` has stored `None`."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import anyio.from_thread
import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.testing.harness import JobHarness


class Call(BaseModel):
    stored: int | None = None
    returned: int | None = None
    commits: bool = True


async def test_warns_once_per_job_and_only_if_a_value_is_lost(
    sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def complete(ctx: aj.JobContext, result: Any, *, commits: bool) -> None:
        async with harness.runtime.store.engine.connect() as connection:
            await ctx.complete_in(connection, result)
            if commits:
                await connection.commit()

    @aj.job("on-loop", retries=0)
    async def on_loop(call: Call, ctx: aj.JobContext) -> int | None:
        await complete(ctx, call.stored, commits=call.commits)
        return call.returned

    @aj.job("in-thread", retries=0)
    def in_thread(call: Call, ctx: aj.JobContext) -> int | None:
        anyio.from_thread.run(lambda: complete(ctx, call.stored, commits=call.commits))
        return call.returned

    @aj.job("durable", retries=0)
    async def durable(call: Call, ctx: aj.DurableContext) -> int | None:
        await complete(ctx, call.stored, commits=call.commits)
        return call.returned

    @aj.job("chunked", retries=0, chunk=aj.Chunk(2))
    async def chunked(calls: list[Call], ctx: aj.JobContext) -> list[int | None]:
        await complete(ctx, [call.stored for call in calls], commits=calls[0].commits)
        return [call.returned for call in calls]

    @aj.job("invalid", retries=0)
    async def invalid(call: Call, ctx: aj.JobContext) -> None:
        await complete(ctx, None, commits=True)
        return call.returned  # type: ignore[return-value]

    async def perform(job: Any, call: Call) -> object:
        run = await job.dispatch(call)
        await harness.advance(1)
        with suppress(aj.RunFailed):
            return await run.result()
        return "failed"

    def count_warnings(job: Any) -> int:
        return sum(f"({job.name}) returned, because complete_in()" in message for message in caplog.messages)

    jobs: list[Any] = [on_loop, in_thread, durable, chunked]
    async with JobHarness(*jobs, invalid, store=sqlite_url) as harness:
        for job in (on_loop, chunked):
            assert await perform(job, Call()) is None
            assert await perform(job, Call(stored=1, returned=1)) == 1
            assert await perform(job, Call(returned=1, commits=False)) == "failed"
            assert count_warnings(job) == 0
        for job in (*jobs, invalid, on_loop):
            assert await perform(job, Call(returned=0)) is None
            assert count_warnings(job) == 1, job.name
