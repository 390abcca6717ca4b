"""A job's `max_size` applies to its payload, result, steps, and checkpoints."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._codec import MAX_SIZE
from actorjobs.testing import fake_context
from tests.conftest import MakeRuntime
from tests.features.isolated_jobs import resume_isolated

LARGE = "x" * 400_000
QUOTES = '"' * (MAX_SIZE // 2 - 10)
"""The largest value whose size doubles every time that it is escaped."""


class Document(BaseModel):
    text: str


@aj.job("large:echo", max_size=MAX_SIZE, retries=0)
async def echo(text: str) -> str:
    return text


@aj.job("large:count", max_size=MAX_SIZE, retries=0)
async def count(text: str, suffix: str = "") -> int:
    return len(text + suffix)


@aj.job("large:default", retries=0)
async def default(text: str) -> int:
    return len(text)


class Measure(aj.Job[Document, int]):
    name = "large:measure"
    max_size = 500_000
    unique = aj.Unique()

    async def perform(self, payload: Document, ctx: aj.JobContext) -> int:
        await ctx.checkpoint(text=payload.text)
        return len(payload.text)


@aj.job("large:durable", max_size=MAX_SIZE, retries=1, retry_delay=0)
async def durable(ctx: aj.DurableContext, text: str, is_last: bool = True) -> str:
    async def convert() -> str:
        if not ctx.state:
            await ctx.checkpoint(text=text)
            raise ConnectionError
        return str(ctx.state["text"])

    if not is_last:
        raise aj.ContinueAsNew(text)
    converted = await ctx.step("convert", convert)
    return await ctx.wait_for(await ctx.dispatch("echo", echo, converted))


def test_error_names_the_option() -> None:
    with pytest.raises(aj.PayloadInvalid, match=r"at most 262,144 bytes.*Raise the job's max_size="):
        default.envelope(LARGE)
    with pytest.raises(aj.PayloadInvalid, match="at most 500,000 bytes"):
        Measure.envelope(Document(text=2 * LARGE))
    with pytest.raises(aj.errors.ResultInvalid, match="max_size= cannot exceed 4 MiB"):
        echo._definition.encode_result("x" * MAX_SIZE)


@pytest.mark.parametrize("value", [MAX_SIZE + 1, 4, "1MB", True])
def test_invalid_max_size_is_rejected(value: Any) -> None:
    with pytest.raises(aj.InvalidOption, match="Expected max_size to be an integer from 1,024 to 4,194,304"):
        aj.job("large:invalid", max_size=value)(echo._definition.handler)


async def test_direct_call_uses_the_limit_of_its_job() -> None:
    assert await Measure().perform(Document(text=LARGE), fake_context()) == len(LARGE)
    with pytest.raises(aj.PayloadInvalid, match="checkpoint to be at most 500,000"):
        await Measure().perform(Document(text=2 * LARGE), fake_context())


@pytest.mark.slow
async def test_every_kind_of_dispatch(every_url: str) -> None:
    document = Document(text=LARGE)
    async with aj.Runtime(store=every_url, jobs=[echo, count, default, Measure]) as runtime:
        assert await (await Measure.dispatch(document)).result(100) == len(LARGE)
        reference = aj.JobRef("large:measure", Document, int, max_size=500_000)
        assert await (await reference.dispatch(Document(text=LARGE + "y"))).result(100) == len(LARGE) + 1
        async with AsyncSession(runtime.store.engine) as tx:
            run = await count.options(tx=tx, idempotency_key="once").dispatch(LARGE)
            await tx.commit()
        assert await run.result(100) == len(LARGE)
        assert await (await runtime.runs.replay(run.id, again=True)).result(100) == len(LARGE)
        chain = await aj.chain(echo.step(LARGE), count.step(suffix=LARGE)).dispatch()
        assert await chain.result(100) == 2 * len(LARGE)
        with pytest.raises(aj.PayloadInvalid, match="max_size="):
            await runtime.dispatch(default.envelope("").model_copy(update={"payload": {"text": LARGE}}))


@pytest.mark.slow
async def test_schedule_and_batch_callback(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    schedule = aj.Schedule("large", job=count, payload={"text": LARGE}, every=60)
    async with make_runtime(count, schedules=[schedule], clock=clock) as runtime:
        async with runtime.batch("documents", then=count.envelope(LARGE, "y")) as batch:
            await batch.dispatch(count, LARGE, "yy")
        await clock.advance(61)
        assert {run.result - len(LARGE) for run in await runtime.runs.list()} == {0, 1, 2}


@pytest.mark.slow
async def test_chain_link_fails_until_its_limit_fits_its_input(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, default) as runtime:
        chain = await aj.chain(echo.step(LARGE), default.step()).dispatch()
        with pytest.raises(aj.RunFailed, match="Raise the max_size= of large:default"):
            await chain.result(100)
    async with make_runtime(aj.job("large:default", max_size=MAX_SIZE)(default._definition.handler)) as runtime:
        await runtime.runs.retry(chain.id)
        assert (await runtime.runs.wait(chain.id, 100)).result == len(LARGE)


@pytest.mark.slow
async def test_lists_omit_large_values(every_url: str) -> None:
    class HidesLongTexts:
        def allows(self, access: aj.types.Access) -> bool:
            return access.run is None or access.run.payload["text"] != LARGE + "y"

    keys = aj.Keys(aj.Keys.generate())
    fitting = "x" * (256 * 1024 - 20)
    async with aj.Runtime(store=every_url, jobs=[echo], encryption=keys) as runtime:
        for text in (fitting, LARGE, LARGE + "y"):
            await (await echo.dispatch(text)).result(100)
        _, large, small = await runtime.runs.list()
        assert (large.payload, large.result, large.corruption) == (None, None, None)
        assert large.omitted == ("payload", "result")
        assert (small.result, small.omitted) == (fitting, ())
        assert (await runtime.runs.get(large.id)).result == LARGE
        assert [record["run"].omitted async for record in runtime.runs.export()] == [()] * 3
    async with aj.Runtime(store=every_url, encryption=keys, policy=HidesLongTexts()).client() as runtime:
        assert [run.id for run in await runtime.runs.list()] == [large.id, small.id]


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_largest_values_fit_in_a_packet(every_url: str, is_encrypted: bool) -> None:
    keys = aj.Keys(aj.Keys.generate()) if is_encrypted else None
    texts = [QUOTES, "🎉" * (MAX_SIZE // 4 - 10)] * 2
    async with aj.Runtime(store=every_url, jobs=[echo, durable], encryption=keys) as runtime:
        grouped = await asyncio.gather(*(echo.dispatch(text) for text in texts))
        bulk = await runtime.dispatch_many([echo.envelope(text) for text in texts])
        is_intact = [await run.result(300) == text for run, text in zip([*grouped, *bulk], 2 * texts, strict=True)]
        text = QUOTES[:-10]
        is_intact.append(await (await durable.dispatch(text, is_last=False)).result(300) == text)
        assert all(is_intact)


async def test_postgres_splits_large_groups(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._store.backends.postgres.dialect.MAX_STATEMENT_LENGTH", 3000)
    texts = [str(number) * 2000 for number in range(6)]
    async with aj.Runtime(store=postgres_url, jobs=[echo, durable]) as runtime:
        runs = await runtime.dispatch_many([durable.envelope(text) for text in texts])
        assert [await run.result(100) for run in runs] == texts


@pytest.mark.long
async def test_child_process(make_runtime: MakeRuntime) -> None:
    async with make_runtime(resume_isolated):
        is_intact = await (await resume_isolated.dispatch(QUOTES)).result(300) == QUOTES
    assert is_intact
