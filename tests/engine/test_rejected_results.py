"""A result that cannot be stored is reported, and never replaced by a default."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from tests.support.waiting import TIMEOUT_SECONDS


@aj.job("shop:order")
async def order(number: int) -> object:
    return object()


@pytest.mark.slow
async def test_logs_that_run_succeeded_without_result(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[order]):
        run = await order.dispatch(1)
        with pytest.raises(aj.errors.ResultInvalid):
            await run.result(timeout=60)
    assert re.search(r"attempt 1 succeeded after \S+ s, but its result could not be stored: ResultInvalid", caplog.text)


calls: list[str] = []


@aj.job("docs:extract")
async def extract() -> dict[str, str]:
    calls.append("extract")
    return {"text": "x" * 300_000}


@aj.job("docs:index")
async def index(document: int, text: str = "") -> None:
    calls.append("index")


@aj.job("docs:notify")
async def notify() -> None:
    calls.append("notify")


@aj.job("docs:wait", retries=0)
async def wait_for_text(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("extract", extract))


@aj.job("docs:merge", retries=0)
async def merge(ctx: aj.JobContext) -> int:
    assert ctx.batch is not None
    return len([run.result async for run in ctx.batch.runs("succeeded")])


@pytest.fixture
async def runtime(every_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    calls.clear()
    jobs = [extract, index, notify, wait_for_text, merge]
    async with aj.Runtime(store=every_url, jobs=jobs, clock=clock) as runtime:
        yield runtime


async def test_a_chain_stops_at_a_missing_result(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    chain = await aj.chain(extract.step(), index.step(document=1), notify.step()).dispatch()
    await clock.advance(5)
    with pytest.raises(aj.RunFailed, match=r"the required result of run .* could not be stored"):
        await chain.result(timeout=60)
    [failed] = await runtime.runs.list(state="dead_lettered")
    assert (failed.job, failed.attempt) == ("docs:index", 0)

    await runtime.runs.retry(failed.id)
    await clock.advance(5)
    replay = await runtime.runs.replay(failed.id)
    await clock.advance(5)
    assert (await replay.run()).state is aj.RunState.DEAD_LETTERED
    assert calls == ["extract"]


async def test_dependent_run_starts_if_it_does_not_need_missing_result(
    runtime: aj.Runtime, clock: aj.VirtualClock
) -> None:
    await notify.options(after=await extract.dispatch()).dispatch()
    await clock.advance(5)
    assert calls == ["extract", "notify"]


async def test_batch_fails_when_its_chain_has_missing_result(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async with runtime.batch("documents", catch=notify.envelope()) as batch:
        await batch.dispatch(aj.chain(extract.step(), index.step(document=1)))
    await clock.advance(5)
    assert (await batch.progress()).state is aj.types.BatchState.FAILED
    assert calls == ["extract", "notify"]


@pytest.mark.slow
async def test_handlers_do_not_read_a_missing_result_as_none(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await wait_for_text.dispatch()
    async with runtime.batch("documents", then=merge.envelope()) as batch:
        await batch.dispatch(extract)
    await clock.advance(5)
    errors = {run.job: run.errors[-1].name for run in await runtime.runs.list(state="dead_lettered")}
    assert errors == {"docs:wait": "ResultInvalid", "docs:merge": "ResultInvalid"}


async def forward(ctx: aj.JobContext, call_next: Any) -> Any:
    return await call_next()


class Page(BaseModel):
    pass


@aj.job("docs:render", isolation="process")
async def render(page: Page) -> object:
    return "x" * 300_000


@aj.job("docs:render-all", isolation="process", chunk=aj.Chunk(2))
async def render_all(pages: list[Page]) -> list[str]:
    return ["x" * 300_000] * len(pages)


@pytest.mark.slow
@pytest.mark.parametrize("job", [render, render_all])
async def test_middleware_does_not_hide_a_result_that_a_child_rejected(sqlite_url: str, job: Any) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[job], middleware=[forward]):
        with pytest.raises(aj.errors.ResultInvalid, match="300,002"):
            await (await job.dispatch(Page())).result(TIMEOUT_SECONDS)
