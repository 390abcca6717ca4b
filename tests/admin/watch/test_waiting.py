"""Polls leave large values in the database, but callers and policies receive whole runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import aclosing
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._runtime.internals import get_store
from actorjobs._store.admin.runs import RunStore
from actorjobs._store.context import MAX_POLLED_BYTES, StoreContext
from actorjobs._store.dependencies.batches import BatchStore
from tests.conftest import MakeRuntime
from tests.support.waiting import until

LARGE = "x" * MAX_POLLED_BYTES


@aj.job("watch:convert", retry=aj.Retry(2, aj.Fixed(60)))
async def convert(ctx: aj.JobContext, document: str, *, fails: bool = False) -> str:
    await ctx.checkpoint(document=document)
    await ctx.progress(0.5, "Converting")
    if fails and ctx.attempt == 1:
        raise LookupError
    return document


@aj.job("watch:publish")
async def publish() -> None: ...


@pytest.fixture
def large_reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The column of each large value that was read as part of a run."""
    seen: list[str] = []
    fetch = StoreContext.fetch_run_values

    def record(*arguments: Any) -> Any:
        rows: list[Mapping[str, Any]] = list(fetch(*arguments))
        seen.extend(name for row in rows for name, value in row.items() if LARGE in str(value))
        return rows

    monkeypatch.setattr(StoreContext, "fetch_run_values", record)
    return seen


async def test_poll_omits_errors_and_large_values(make_runtime: MakeRuntime, every_url: str) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(convert, store=every_url, clock=clock) as runtime:
        large = await convert.options(meta={"note": LARGE}).dispatch(LARGE, fails=True)
        small = await convert.dispatch("page")
        await clock.advance(60)
        polled, whole = await get_store(runtime).runs.poll([large.id, small.id])
        assert set(polled.omitted) == {"payload", "meta", "checkpoint", "result", "errors"}
        assert (polled.state, polled.errors) == ("succeeded", ())
        assert whole == await runtime.runs.get(small.id)


async def test_watchers_do_not_read_large_values(make_runtime: MakeRuntime, large_reads: list[str]) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(convert, publish, clock=clock):
        run = await convert.dispatch(LARGE, fails=True)
        last_link = await publish.options(after=[run]).dispatch()
        await clock.settle()
        large_reads.clear()
        async with aclosing(run.events()) as events:
            seen = [(await anext(events)).event for _ in range(4)]
            assert (await run.progress())["message"] == "Converting"
            assert await last_link.progress() == await run.progress()
            await clock.advance(60)
            seen += [entry.event async for entry in events]
        assert [entry async for entry in run.read_stream()] == []
    assert seen == ["accepted", "started", "progress", "failed", "started", "succeeded"]
    assert large_reads == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("document", ["page", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("is_late", [False, True], ids=["early", "late"])
async def test_wait_returns_the_whole_run(make_runtime: MakeRuntime, document: str, is_late: bool) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(convert, clock=clock) as runtime:
        handle = await convert.dispatch(document, fails=is_late)
        if is_late:
            await clock.advance(60)
        run = await runtime.runs.wait(handle.id)
        assert run == await runtime.runs.get(handle.id)
    assert (run.result, len(run.errors), run.omitted) == (document, is_late, ())


async def test_policy_receives_the_whole_run(make_runtime: MakeRuntime) -> None:
    payloads: list[Any] = []

    class RecordPayloads:
        def allows(self, access: aj.types.Access) -> bool:
            if access.action == "read":
                payloads.append(access.run.payload)
            return True

    async with make_runtime(convert, policy=RecordPayloads()):
        run = await convert.dispatch(LARGE)
        await run.result()
        await run.progress()
        assert [entry async for entry in run.events()]
        assert [entry async for entry in run.read_stream()] == []
    assert [payload["document"] for payload in payloads] == [LARGE] * 4


def break_reads(patch: pytest.MonkeyPatch, store: type, method: str) -> list[object]:
    """Make a store's method fail, and return the list of its calls."""
    failures: list[object] = []

    def fail(*arguments: object, **_options: object) -> None:
        failures.append(arguments)
        raise aj.StoreUnavailable("The connection was refused.")

    patch.setattr(store, method, fail)
    return failures


async def test_result_outlasts_an_outage_until_its_timeout(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with make_runtime(convert, publish) as runtime:
        await runtime.queues.pause("default")
        run = await convert.dispatch("text")
        result = asyncio.create_task(run.result())
        await until(lambda: runtime._session._results.waiters)
        with monkeypatch.context() as outage:
            failures = break_reads(outage, RunStore, "_fetch_whole")
            with pytest.raises(aj.StoreUnavailable):
                await run.result(timeout=0.01)
            failures.clear()
            await runtime.queues.resume("default")
            await until(lambda: len(failures) > 1 or result.done())
        assert await result == "text"


async def test_store_that_does_not_respond_cannot_extend_a_timeout(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    responds = asyncio.Event()
    resolve = RunStore.resolve

    async def resolve_late(*arguments: Any) -> Any:
        await responds.wait()
        return await resolve(*arguments)

    monkeypatch.setattr(RunStore, "resolve", resolve_late)
    monkeypatch.setattr("actorjobs._admin.watch.waiting.LAST_READ_SECONDS", 0.01)
    async with make_runtime(convert, publish).client():
        run = await convert.dispatch("text")
        with pytest.raises(aj.errors.ResultTimeout, match="has not responded"):
            await run.result(timeout=0.01)
        responds.set()


async def test_only_the_first_read_of_a_batch_fails_in_an_outage(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with make_runtime(publish) as runtime:
        await runtime.queues.pause("default")
        async with runtime.batch("reports") as batch:
            await batch.dispatch(publish)
        async with aclosing(runtime.batches.events(batch.id)) as events:
            first = await anext(events)
            with monkeypatch.context() as outage:
                failures = break_reads(outage, BatchStore, "get")
                change = asyncio.ensure_future(anext(events))
                await until(lambda: len(failures) > 1 or change.done())
                with pytest.raises(aj.StoreUnavailable):
                    await anext(runtime.batches.events(batch.id))
            await runtime.queues.resume("default")
            assert await change != first
