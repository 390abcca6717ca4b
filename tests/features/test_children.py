"""What a handler has made, and waits for: children and batches, through long sleeps, failures, retries and replays."""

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
is_mended = False
handling: list[Callable[[aj.JobContext], Awaitable[None]]] = []
"""What the handler `handle` does in this test."""


def mend() -> None:
    """From now on, bad work succeeds."""
    global is_mended
    is_mended = True


@aj.job("children:work", retry=aj.Retry(attempts=1))
async def work(label: str, bad: bool = False) -> str:
    if bad and not is_mended:
        raise ValueError(label)
    done.append(label)
    return label


@aj.job("children:handle", retry=aj.Retry(attempts=2, backoff=aj.Fixed(60)))
async def handle(ctx: aj.JobContext) -> None:
    await handling[-1](ctx)


@pytest.fixture
async def runtime(url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    global is_mended
    is_mended = False
    done.clear()
    async with aj.Runtime(store=url, jobs=[work, handle], clock=clock) as runtime:
        yield runtime


async def handled(clock: aj.VirtualClock, how: Callable[[aj.JobContext], Awaitable[None]]) -> aj.RunHandle[None]:
    """A run of this handler, after a second."""
    handling[:] = [how]
    run = await handle.dispatch()
    await clock.advance(1)
    return run


async def days(clock: aj.VirtualClock, number: int) -> None:
    """Let workers look for old runs on each of these days."""
    for _ in range(number):
        await clock.advance(days=1)


# --- retention --------------------------------------------------------------------------------------------------------


async def test_what_a_sleeping_handler_has_made_is_kept(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def sleeper(ctx: aj.JobContext) -> None:
        async with runtime.batch("B", then=work.envelope("then")) as batch:
            await batch.dispatch(work, "row")
        child = await ctx.dispatch(work, "child")
        await ctx.sleep(timedelta(days=10))
        assert await ctx.wait_for(child) == "child"

    run = await handled(clock, sleeper)
    await days(clock, 12)
    assert ((await run.run()).state, sorted(done)) == ("succeeded", ["child", "row", "then"])
    await days(clock, 8)
    assert (await runtime.runs.list()).runs == []
    assert await runtime.batches.list() == []


async def test_what_an_endless_handler_has_made_is_deleted(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def daily(ctx: aj.JobContext) -> None:
        await work.dispatch(str(ctx.attempt))
        raise aj.Snooze(86400)

    await handled(clock, daily)
    await days(clock, 20)
    assert len(done) > 15
    assert len(await runtime.runs.list(job=work.name)) < 10


async def test_a_batch_in_which_runs_wait_in_vain_is_deleted(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    for label in ("one", "other"):
        async with runtime.batch(label) as batch:
            await batch.dispatch(aj.chain(work.step("bad", bad=True), work.step("next", bad=False)))
    await days(clock, 32)
    assert (await runtime.batches.list(), (await runtime.runs.list()).runs) == ([], [])


# --- replays ----------------------------------------------------------------------------------------------------------


async def test_the_replay_of_a_callback_has_the_batch(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def summarize(ctx: aj.JobContext) -> None:
        assert ctx.batch is not None
        done.append(f"sum of {[run.result async for run in ctx.batch.runs('succeeded')]}")

    handling[:] = [summarize]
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
    mend()
    again = await child.replay(delay=30)
    run = await handled(clock, parent)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done) == ("succeeded", ["child", "got child", "got child"])
    assert await child.result() == await again.result() == "child"


async def test_a_handler_recovers_with_its_child(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    """Its attempts count, although it asks again in each."""

    async def parent(ctx: aj.JobContext) -> None:
        child = await ctx.dispatch(work, "child", bad=True)
        done.append(f"got {await ctx.wait_for(child)}")

    run = await handled(clock, parent)
    assert (await run.run()).state == "retrying"
    await clock.advance(minutes=5)
    failed = await run.run()
    assert (failed.state, failed.errors[-1].name) == ("dead_lettered", "RunFailed")
    mend()
    await runtime.runs.retry_many(job=work.name)
    await clock.advance(1)
    await runtime.runs.retry(run.id)
    await clock.advance(1)
    assert ((await run.run()).state, done) == ("succeeded", ["child", "got child"])


async def test_a_failure_that_was_caught_is_the_same_later(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        child = await ctx.dispatch(work, "child", bad=True)
        try:
            await ctx.wait_for(child)
        except aj.RunFailed as error:
            await ctx.step("alarm", done.append, f"alarm: {error.state}")
        await ctx.sleep(60)
        done.append("ended")

    run = await handled(clock, parent)
    mend()
    await runtime.runs.retry_many(job=work.name)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done) == ("succeeded", ["alarm: dead_lettered", "child", "ended"])


async def test_a_handler_waits_for_several_children_at_once(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        children = [await ctx.dispatch(work.options(delay=10 * n), str(n)) for n in range(5)]
        done.append(" ".join(map(str, await asyncio.gather(*map(ctx.wait_for, children)))))

    run = await handled(clock, parent)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done[-1]) == ("succeeded", "0 1 2 3 4")


async def test_a_handler_that_waits_behind_a_dead_letter_says_so(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        steps = (work.step(label, bad=label == "first") for label in ("first", "second", "third"))
        await ctx.wait_for(await aj.chain(*steps).dispatch())

    run = await handled(clock, parent)
    [first] = await runtime.runs.list(job=work.name, state="dead_lettered")
    [reason] = (await runtime.runs.explain(run.id)).reasons
    assert f"What stops that run is {first.id}, which has failed" in reason


async def test_a_handler_that_waits_for_a_batch_learns_how(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def parent(ctx: aj.JobContext) -> None:
        async with runtime.batch("B") as batch:
            await batch.dispatch(work, "row")
        with pytest.raises(aj.InvalidOption, match="a run with after=batch"):
            await ctx.wait_for(cast("Any", batch))
        assert await ctx.wait_for(await ctx.dispatch(work.options(after=batch), "last")) == "last"

    run = await handled(clock, parent)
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
        await runtime.store.runs.cancel(child.id, None, None)  # as if its process died before waking the parent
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
