"""A handler's child runs and batches across long sleeps, failures, retries and replays."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import timedelta
from typing import Any, cast

import pytest

import actorjobs as aj
from actorjobs._codec import LIMITS, MAX_DEPTH

done: list[str] = []
is_fixed = False
handler_bodies: list[Callable[[aj.JobContext], Awaitable[None]]] = []
"""The body of the `handle` handler for this test."""


def fix() -> None:
    """Make runs with `bad=True` succeed from now on."""
    global is_fixed
    is_fixed = True


@aj.job("children:work", retry=aj.Retry(attempts=1))
async def work(label: str, bad: bool = False) -> str:
    if bad and not is_fixed:
        raise ValueError(label)
    done.append(label)
    return label


@aj.job("children:handle", retry=aj.Retry(attempts=2, backoff=aj.Fixed(60)))
async def handle(ctx: aj.JobContext) -> None:
    await handler_bodies[-1](ctx)


@pytest.fixture
async def runtime(url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    global is_fixed
    is_fixed = False
    done.clear()
    async with aj.Runtime(store=url, jobs=[work, handle], clock=clock) as runtime:
        yield runtime


async def start_handler(clock: aj.VirtualClock, body: Callable[[aj.JobContext], Awaitable[None]]) -> aj.RunHandle[None]:
    """Dispatch a run with this handler body and advance the clock by a second."""
    handler_bodies[:] = [body]
    run = await handle.dispatch()
    await clock.advance(1)
    return run


async def advance_days(clock: aj.VirtualClock, count: int) -> None:
    """Advance one day at a time, so that retention runs on each day."""
    for _ in range(count):
        await clock.advance(days=1)


# --- retention --------------------------------------------------------------------------------------------------------


async def test_children_of_sleeping_handler_are_retained(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def sleeper(ctx: aj.JobContext) -> None:
        async with runtime.batch("B", then=work.envelope("then")) as batch:
            await batch.dispatch(work, "row")
        child = await ctx.dispatch(work, "child")
        await ctx.sleep(timedelta(days=10))
        assert await ctx.wait_for(child) == "child"

    run = await start_handler(clock, sleeper)
    await advance_days(clock, 12)
    assert ((await run.run()).state, sorted(done)) == ("succeeded", ["child", "row", "then"])
    await advance_days(clock, 8)
    assert (await runtime.runs.list()).runs == []
    assert await runtime.batches.list() == []


async def test_children_of_endlessly_snoozing_handler_are_deleted(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def daily(ctx: aj.JobContext) -> None:
        await work.dispatch(str(ctx.attempt))
        raise aj.Snooze(86400)

    await start_handler(clock, daily)
    await advance_days(clock, 20)
    assert len(done) > 15
    assert len(await runtime.runs.list(job=work.name)) < 10


async def test_batch_with_permanently_blocked_runs_is_deleted(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    for label in ("one", "other"):
        async with runtime.batch(label) as batch:
            await batch.dispatch(aj.chain(work.step("bad", bad=True), work.step("next", bad=False)))
    await advance_days(clock, 32)
    assert (await runtime.batches.list(), (await runtime.runs.list()).runs) == ([], [])


# --- replays ----------------------------------------------------------------------------------------------------------


async def test_replayed_callback_has_access_to_batch(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def summarize(ctx: aj.JobContext) -> None:
        assert ctx.batch is not None
        done.append(f"sum of {[run.result async for run in ctx.batch.runs('succeeded')]}")

    handler_bodies[:] = [summarize]
    async with runtime.batch("B", then=handle) as batch:
        await batch.dispatch(work, "row")
    await clock.advance(1)
    [callback] = await runtime.runs.list(job=handle.name)
    for _ in range(2):
        callback = await (await runtime.runs.replay(callback.id)).run()
        await clock.advance(1)
    assert done == ["row", *["sum of ['row']"] * 3]
    info = await batch.progress()
    assert (info.state, info.total) == ("succeeded", 1)


# --- waiting for a child ----------------------------------------------------------------------------------------------


async def test_a_handler_follows_its_child_to_the_replay(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        done.append(f"got {await ctx.wait_for(child, timeout=60)}")
        await ctx.sleep(100)

    child = await work.dispatch("child", bad=True)
    await clock.advance(1)
    fix()
    again = await child.replay(delay=30)
    run = await start_handler(clock, parent)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done) == ("succeeded", ["child", "got child", "got child"])
    assert await child.result() == await again.result() == "child"


async def test_a_handler_recovers_with_its_child(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    """The handler's failures count, even though every attempt waits again."""

    async def parent(ctx: aj.JobContext) -> None:
        child = await ctx.dispatch(work, "child", bad=True)
        done.append(f"got {await ctx.wait_for(child)}")

    run = await start_handler(clock, parent)
    assert (await run.run()).state == "retrying"
    await clock.advance(minutes=5)
    failed = await run.run()
    assert (failed.state, failed.errors[-1].name) == ("dead_lettered", "RunFailed")
    fix()
    await runtime.runs.retry_many(job=work.name)
    await clock.advance(1)
    await runtime.runs.retry(run.id)
    await clock.advance(1)
    assert ((await run.run()).state, done) == ("succeeded", ["child", "got child"])


async def test_caught_child_failure_is_unchanged_on_resume(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        child = await ctx.dispatch(work, "child", bad=True)
        try:
            await ctx.wait_for(child)
        except aj.RunFailed as error:
            await ctx.step("alarm", done.append, f"alarm: {error.state}")
        await ctx.sleep(60)
        done.append("ended")

    run = await start_handler(clock, parent)
    fix()
    await runtime.runs.retry_many(job=work.name)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done) == ("succeeded", ["alarm: dead_lettered", "child", "ended"])


async def test_handler_waits_for_several_children_concurrently(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        children = [await ctx.dispatch(work.options(delay=10 * n), str(n)) for n in range(5)]
        done.append(" ".join(map(str, await asyncio.gather(*map(ctx.wait_for, children)))))

    run = await start_handler(clock, parent)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done[-1]) == ("succeeded", "0 1 2 3 4")


async def test_explain_names_dead_letter_that_blocks_awaited_run(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        links = (work.step(label, bad=label == "first") for label in ("first", "second", "third"))
        await ctx.wait_for(await aj.chain(*links).dispatch())

    run = await start_handler(clock, parent)
    [first] = await runtime.runs.list(job=work.name, state="dead_lettered")
    [reason] = (await runtime.runs.explain(run.id)).reasons
    assert f"That run is blocked by {first.id}, which has failed" in reason


async def test_waiting_for_batch_suggests_after_option(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        async with runtime.batch("B") as batch:
            await batch.dispatch(work, "row")
        with pytest.raises(aj.InvalidOption, match="a run with after=batch"):
            await ctx.wait_for(cast("Any", batch))
        assert await ctx.wait_for(await ctx.dispatch(work.options(after=batch), "last")) == "last"

    run = await start_handler(clock, parent)
    await clock.advance(minutes=1)
    assert ((await run.run()).state, done) == ("succeeded", ["row", "last"])


async def test_a_sweep_keeps_the_wake_ups_of_another_namespace(url: str, clock: aj.VirtualClock) -> None:
    @aj.job("children:parent")
    async def parent(ctx: aj.JobContext) -> str:
        try:
            await ctx.wait_for(await ctx.dispatch(work.options(delay=3600), "child"))
        except aj.RunFailed as error:
            return error.state
        return "succeeded"

    async with aj.Runtime(store=url, jobs=[work, parent], clock=clock) as runtime:
        run = await parent.dispatch()
        await clock.advance(60)
        [child] = await runtime.runs.list(job=work.name)
        await runtime.store.runs.cancel(child.id, None, None)  # Simulate a crash before the parent is woken.
        async with aj.Runtime(store=url, namespace="other", clock=clock).client() as other:
            await other.store.dependencies.sweep()
        await clock.advance(60)
        assert (await run.run()).result == "canceled"


@pytest.mark.parametrize("shape", ["large", "deep"])
async def test_a_parent_receives_any_result_that_its_child_may_return(
    url: str, clock: aj.VirtualClock, shape: str
) -> None:
    value: Any = "x" * (LIMITS.result - 2) if shape == "large" else json.loads("[" * MAX_DEPTH + "]" * MAX_DEPTH)

    @aj.job("children:export")
    async def export() -> Any:
        return value

    @aj.job("children:parent")
    async def parent(ctx: aj.JobContext) -> bool:
        return bool(await ctx.wait_for(await ctx.dispatch(export.options(delay=60))) == value)

    async with aj.Runtime(store=url, jobs=[export, parent], clock=clock):
        run = await parent.dispatch()
        await clock.advance(120)
        assert (await run.run()).result is True
