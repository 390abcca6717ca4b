"""A handler's child runs and batches across snoozes, failures, and replays."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable

import pytest

import actorjobs as aj

done: list[str] = []
handler_bodies: list[Callable[[aj.JobContext], Awaitable[None]]] = []
"""The body of the `handle` handler for this test."""


@aj.job("children:work", retry=aj.Retry(attempts=1))
async def work(label: str, bad: bool = False) -> str:
    if bad:
        raise ValueError(label)
    done.append(label)
    return label


@aj.job("children:handle", retry=aj.Retry(attempts=2, backoff=aj.Fixed(60)))
async def handle(ctx: aj.JobContext) -> None:
    await handler_bodies[-1](ctx)


@pytest.fixture
async def runtime(url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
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


@pytest.mark.slow
async def test_children_of_endlessly_snoozing_handler_are_deleted(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def daily(ctx: aj.JobContext) -> None:
        await work.dispatch(str(ctx.attempt))
        raise aj.Snooze(86400)

    await start_handler(clock, daily)
    await advance_days(clock, 20)
    assert len(done) > 15
    assert len(await runtime.runs.list(job=work.name)) < 10


@pytest.mark.slow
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
        callback = await (await runtime.runs.replay(callback.id, again=True)).run()
        await clock.advance(1)
    assert done == ["row", *["sum of ['row']"] * 3]
    info = await batch.progress()
    assert (info.state, info.total) == ("succeeded", 1)
