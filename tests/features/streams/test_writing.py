"""A stream holds each value once, however often the code that writes it runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._model.claims import Fence
from actorjobs._model.streams import Record, Segment, Source, Stream
from actorjobs._store.streams import StreamStore
from actorjobs.testing import InlineDispatcher, fake_context
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.features.streams.jobs import durable, durable_isolated, plain, plain_isolated, read, say
from tests.support.streams import apply_resets

RETRIES = {
    "ab! abc": "abc",
    "ab! xy": "ab<xy",
    "ab! ax": "ab<x",
    "ab! a": "ab<",
    "ab! ": "ab<",
    "ab! a! abc": "abc",
    "a1! b": "ab",
    "a1! a": "aa",
    "a1! ": "a",
    "a1b! bc": "abc",
    "a1b! x": "ab<x",
    "a1b1! c": "abc",
    "1a! ab": "ab",
    "a1! 2! b": "ab",
}
"""The scripts of successive calls, and the stream that they produce."""


async def check_retries(job: Any) -> None:
    runs = {scripts: await job.dispatch(scripts.split(" ")) for scripts in RETRIES}
    assert {scripts: await read(run) for scripts, run in runs.items()} == RETRIES
    for run in runs.values():
        await run.result(100)


@pytest.mark.slow
@pytest.mark.parametrize("job", [plain, durable])
async def test_retries_and_checkpoints(every_url: str, job: Any) -> None:
    async with aj.Runtime(store=every_url, jobs=[job]):
        await check_retries(job)


@pytest.mark.long
@pytest.mark.parametrize("job", [plain_isolated, durable_isolated])
async def test_child_process(make_runtime: MakeRuntime, job: Any) -> None:
    async with make_runtime(job, queues={"default": 1}):
        await check_retries(job)


async def test_step_retries_within_an_inline_attempt() -> None:
    with InlineDispatcher():
        await check_retries(durable)


@pytest.mark.slow
async def test_class_job(make_runtime: MakeRuntime) -> None:
    class Greeting(BaseModel):
        text: str

    class Greet(aj.Job[Greeting, None]):
        name = "streams:greet"

        async def perform(self, payload: Greeting, ctx: aj.JobContext) -> None:
            await ctx.write_stream(payload.text)

    async with make_runtime(Greet):
        assert await read(await Greet.dispatch(Greeting(text="hello"))) == "hello"


@aj.job("streams:sleepy")
async def sleepy(ctx: aj.DurableContext) -> None:
    async def branch(name: str, seconds: int) -> None:
        await ctx.sleep(name, seconds)
        await ctx.write_stream(name)

    await ctx.write_stream("a")
    try:
        await ctx.step("plan", ctx.write_stream, "b")
        await ctx.gather(branch("d", 20), branch("c", 10))
        await ctx.sleep("pause", 10)
    finally:
        await ctx.write_stream("e")


@pytest.mark.slow
async def test_resumed_handler_and_its_branches_repeat_nothing(url: str) -> None:
    async with JobHarness(sleepy, store=url) as harness:
        run = await sleepy.dispatch()
        await harness.advance(60)
        assert await read(run) == "abcde"


async def test_fake_context_records_the_stream() -> None:
    ctx = fake_context()
    await sleepy(ctx)
    await sleepy(ctx)
    assert [entry.value for entry in ctx.stream] == list("abcde")
    assert ctx.stream[1] == aj.types.StreamEntry(2, "plan", "b")


@pytest.mark.slow
async def test_new_generation_appends(make_runtime: MakeRuntime) -> None:
    @aj.job("streams:generations")
    async def generations(ctx: aj.DurableContext, left: int) -> None:
        if left:
            await ctx.write_stream("a")
            await ctx.step("write", ctx.write_stream, "b")
            raise aj.ContinueAsNew(left - 1)

    async with make_runtime(generations):
        assert await read(await generations.dispatch(2)) == "abab"


async def read_shown(run: aj.RunHandle[Any]) -> list[Any]:
    return [entry.value for entry in apply_resets([entry async for entry in run.read_stream(after=0)])]


@pytest.mark.slow
async def test_reset_leaves_earlier_values_in_place(make_runtime: MakeRuntime) -> None:
    @aj.job("streams:chat", retry_delay=0)
    async def chat(ctx: aj.DurableContext, turn: int) -> None:
        async def answer() -> None:
            await ctx.write_stream(f"answer {turn}")
            if turn == 2 and not ctx.step_failures:
                await ctx.write_stream("partial")
                raise ConnectionError

        await ctx.write_stream(f"question {turn}")
        await ctx.step("answer", answer)
        if turn == 1:
            raise aj.ContinueAsNew(2)

    async with make_runtime(chat):
        run = await chat.dispatch(1)
        assert await read_shown(run) == ["question 1", "answer 1", "question 2", "answer 2"]
        assert await read(run) == "question 1answer 1question 2answer 2partial<"


@pytest.mark.slow
async def test_retry_from_a_step_without_values_keeps_the_order(make_runtime: MakeRuntime) -> None:
    totals = iter(range(3))

    @aj.job("streams:report")
    async def report(ctx: aj.DurableContext) -> None:
        await ctx.write_stream("title")
        await ctx.step("body", ctx.write_stream, "body")
        await ctx.write_stream(await ctx.step("total", lambda: next(totals)))
        raise aj.Fail("always")

    async with make_runtime(report) as runtime:
        run = await report.dispatch()
        assert await read_shown(run) == ["title", "body", 0]
        await runtime.runs.retry(run.id, from_step="total")
        assert await read_shown(run) == ["title", "body", 1]


def test_reset_keeps_the_values_of_a_parallel_branch() -> None:
    stream = Stream()
    for source, value in [(Source(branch="a"), "1"), (Source(branch="b"), "2"), (Source(branch="a", call=1), "3")]:
        stream.write(source, value)
    [segment] = stream.take()
    assert [entry.value for entry in apply_resets(segment.entries())] == [2, 3]


@pytest.mark.slow
async def test_reader_keeps_its_slot_while_it_handles_a_value(make_runtime: MakeRuntime) -> None:
    @aj.job("streams:relay")
    async def relay(ctx: aj.JobContext) -> list[bool]:
        attempt = runtime._session.worker.executor.running[ctx.run_id]
        child = await say.dispatch(["a", "b"])  # This needs the only slot.
        return [attempt.has_lent_slot async for _ in child.read_stream()]

    async with make_runtime(relay, say, queues={"default": 1}) as runtime:
        assert await (await relay.dispatch()).result(100) == [False, False]


@pytest.mark.slow
async def test_operator_retry(every_url: str) -> None:
    letters = iter("wxyz")

    @aj.job("streams:doomed")
    async def doomed(ctx: aj.DurableContext) -> None:
        await ctx.step("first", ctx.write_stream, "a")
        await ctx.step("second", lambda: ctx.write_stream(next(letters)))
        await ctx.step("third", ctx.write_stream, "b")
        await ctx.write_stream("c")
        raise aj.Fail("always")

    async with aj.Runtime(store=every_url, jobs=[doomed], encryption=aj.Keys(aj.Keys.generate())) as runtime:
        run = await doomed.dispatch()
        assert await read(run) == "awbc"
        await runtime.runs.retry(run.id)
        assert await read(run) == "awbc"
        await runtime.runs.retry(run.id, from_step="second")
        assert await read_shown(run) == list("axbc")


@pytest.mark.slow_variants
@pytest.mark.parametrize("method", ["complete_in", "record_step_in"])
@pytest.mark.parametrize("clock", [aj.SystemClock, aj.VirtualClock])
async def test_values_are_stored_when_a_transaction_commits(
    every_url: str, method: str, clock: Callable[[], Any]
) -> None:
    committed: list[str] = []

    async def work(ctx: aj.JobContext) -> None:
        async with AsyncSession(runtime.store.engine) as session:
            await session.execute(text("DELETE FROM actorjobs_sessions"))  # Takes SQLite's write lock.
            await ctx.write_stream("a")
            await asyncio.sleep(0.1)  # Usually lets a flush start and wait for the lock.
            await say.options(tx=session).dispatch([])
            await ctx.write_stream(str(ctx.attempt))
            await getattr(ctx, method)(session)
            with pytest.raises(aj.InvalidOption, match=method):
                await ctx.write_stream("late")
            if ctx.attempt == 1:
                raise ConnectionError
            await session.commit()
        committed.extend(entry.value or "<" for entry in await runtime.store.streams.entries(ctx.run_id))

    async def in_step(ctx: aj.DurableContext) -> None:
        await ctx.step("work", work, ctx)

    job = aj.job("streams:transact", retries=1, retry_delay=0)(work if method == "complete_in" else in_step)
    async with aj.Runtime(store=every_url, jobs=[job, say], clock=clock()) as runtime:
        assert await read(await job.dispatch()) == "a1<2"
    assert "".join(committed) == "a1<2"


async def test_flush_does_not_conflict_with_a_snapshot(postgres_url: str) -> None:
    @aj.job("streams:snapshot", retries=0)
    async def snapshot(ctx: aj.JobContext) -> None:
        await ctx.write_stream("a")
        async with AsyncSession(runtime.store.engine.execution_options(isolation_level="REPEATABLE READ")) as session:
            await session.execute(text("SELECT count(*) FROM actorjobs_runs"))
            await ctx.write_stream("b")
            await ctx.complete_in(session)
            await session.commit()

    async with aj.Runtime(store=postgres_url, jobs=[snapshot]) as runtime:
        run = await snapshot.dispatch()
        await run.result(100)
        assert await read(run) == "ab"


@pytest.mark.slow
async def test_values_are_stored_before_their_step_or_checkpoint(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._worker.streams.writer.FLUSH_SECONDS", 1000)

    @aj.job("streams:count")
    async def count(ctx: aj.DurableContext) -> list[int]:
        async def work() -> int:
            await ctx.write_stream("a")
            await ctx.checkpoint(at=1)
            await ctx.write_stream("b")
            return len(await runtime.store.streams.entries(ctx.run_id))

        return [await ctx.step("work", work), len(await runtime.store.streams.entries(ctx.run_id))]

    async with make_runtime(count) as runtime:
        assert await (await count.dispatch()).result(100) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["append", "load", "poll"])
async def test_lost_response(every_url: str, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    monkeypatch.setattr("actorjobs._engine.executor.RETRY_DELAY", 0)
    original = getattr(StreamStore, method)
    faults = ["The connection was lost."]

    async def flaky(*args: Any) -> Any:
        result = await original(*args)
        if faults:
            raise aj.StoreUnavailable(faults.pop())
        return result

    monkeypatch.setattr(StreamStore, method, flaky)
    async with aj.Runtime(store=every_url, jobs=[plain]):
        run = await plain.dispatch(["a1b!", "bc"])
        assert (await read(run), (await run.run()).failures, faults) == ("abc", 1, [])


@pytest.mark.parametrize("job", [plain, durable])
async def test_run_fails_if_its_values_cannot_be_stored(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, job: Any
) -> None:
    async def reject(*_args: object) -> None:
        raise aj.errors.ValueRejected("The row was rejected.")

    monkeypatch.setattr(StreamStore, "append", reject)
    async with make_runtime(job):
        with pytest.raises(aj.RunFailed, match="ValueRejected"):
            await (await job.options(retry=aj.Retry(1)).dispatch(["a"])).result(100)


@pytest.mark.long
async def test_shutdown_does_not_wait_forever_for_a_flush(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_failed = asyncio.Event()

    async def unavailable(*_args: object) -> None:
        has_failed.set()
        raise aj.StoreUnavailable("The connection was lost.")

    monkeypatch.setattr(StreamStore, "append", unavailable)
    monkeypatch.setattr("actorjobs._engine.group_commit.DRAIN_TIMEOUT", 0.1)
    async with make_runtime(say, grace=0):
        run = await say.dispatch(["a"])
        await has_failed.wait()
    async with make_runtime(say).client() as runtime:
        assert (await runtime.runs.get(run.id)).finished_at is None


@pytest.mark.slow
async def test_stale_attempt_cannot_write(every_url: str) -> None:
    @aj.job("streams:fenced")
    async def fenced(ctx: aj.JobContext) -> None:
        owner = (await runtime.runs.get(ctx.run_id)).claimed_by or ""
        for attempt in (0, 1):
            fence = Fence(run_id=ctx.run_id, attempt=attempt, owner=owner)
            await runtime.store.streams.append([(fence, [Segment(1, 1, [Record(None, "", str(attempt))], [])])])

    async with aj.Runtime(store=every_url, jobs=[fenced]) as runtime:
        assert await read(await fenced.dispatch()) == "1"


@pytest.mark.long
async def test_full_stream_is_not_retried(every_url: str) -> None:
    @aj.job("streams:flood")
    async def flood(ctx: aj.JobContext) -> None:
        while True:
            await ctx.write_stream('"' * 131_071)

    async with aj.Runtime(store=every_url, jobs=[flood]):
        run = await flood.dispatch()
        assert len(await read(run)) == 64 * 131_071
        assert [error.name for error in (await run.run()).errors] == ["StreamFull"]


async def test_invalid_values_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._model.streams.MAX_STREAM_ENTRIES", 1)
    ctx = fake_context()
    for value in (object(), float("nan"), b"bytes", "x" * 256 * 1024):
        with pytest.raises(aj.PayloadInvalid, match="tream value"):
            await ctx.write_stream(value)
    await ctx.write_stream(None)
    with pytest.raises(aj.errors.StreamFull):
        await ctx.write_stream("a")
    assert ctx.stream == [aj.types.StreamEntry(1, None, None)]


async def test_thread_without_context_variables_is_rejected(make_runtime: MakeRuntime) -> None:
    @aj.job("streams:thread")
    async def threaded(ctx: aj.DurableContext) -> None:
        await asyncio.get_running_loop().run_in_executor(None, ctx.write_stream_sync, "a")

    async with make_runtime(threaded):
        with pytest.raises(aj.RunFailed, match="context variables"):
            await (await threaded.dispatch()).result(100)
