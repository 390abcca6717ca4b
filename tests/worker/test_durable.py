"""The time limits and the progress that a worker tracks for a durable attempt."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.worker.test_poison import count_losses


@pytest.fixture(autouse=True)
def handlers_wait_for_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.idle.IO_SECONDS", 0.05)


@pytest.mark.parametrize(("pause", "outcome"), [(9, "succeeded"), (13, "timed_out")])
async def test_timeout_of_the_job_starts_over_after_each_step(sqlite_url: str, pause: int, outcome: str) -> None:
    @aj.job("durable:export", timeout=10, retries=0)
    async def export(ctx: aj.DurableContext) -> None:
        await harness.clock.sleep(9)
        await ctx.options(timeout=60).step("copy", harness.clock.sleep, 50)
        await harness.clock.sleep(pause)

    async with JobHarness(export, store=sqlite_url) as harness:
        run = await export.dispatch()
        await harness.advance(100)
        [attempt] = await harness.runtime.runs.attempts(run.id)
        [step] = await harness.runtime.runs.steps(run.id)
    assert step.state == "done"
    assert attempt.outcome == outcome


async def test_try_that_ignores_its_timeout_leaves_only_its_checkpoint(sqlite_url: str) -> None:
    actors = []
    reasons = []

    class Copier(aj.Actor):
        restart_on_cancel = False

    @aj.job("durable:copy", timeout=5, retries=1, retry_delay=60)
    async def copy(ctx: aj.DurableContext) -> str:
        async def copy_pages() -> str:
            actors.append(ctx.actor(Copier))
            if ctx.state:
                return f"resumed at page {ctx.state['page']}"
            await ctx.checkpoint(page=7)
            for _ in range(2):  # The step is canceled, and then the whole attempt.
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
            reasons.append(ctx.cancel_reason)
            return "too late"

        return await ctx.step("copy", copy_pages)

    async with JobHarness(copy, store=sqlite_url, queues={"default": aj.Queue(1, actor=Copier)}) as harness:
        run = await copy.dispatch()
        await harness.advance(minutes=5)
        assert await run.result(0) == "resumed at page 7"
        [step] = await harness.runtime.runs.steps(run.id)
    assert step.failures == 1
    assert actors[0] is not actors[1]
    assert reasons == ["timeout"]


@pytest.mark.parametrize(("advances", "losses"), [(True, [1, 1]), (False, [1, 2])])
async def test_only_a_newly_received_message_is_progress(sqlite_url: str, advances: bool, losses: list[int]) -> None:
    @aj.job("durable:listen")
    async def listen(ctx: aj.DurableContext) -> None:
        for number in range(ctx.attempt if advances else 1):
            await ctx.wait_for(f"part {number}", str)
        await asyncio.Event().wait()

    async with JobHarness(listen, store=sqlite_url, grace=0) as harness:
        run = await listen.dispatch()
        for number in range(2):
            await harness.runtime.runs.send(run.id, f"part {number}", "text")
        await harness.drain()
        assert await count_losses(harness.runtime, harness.clock, run.id, 2) == losses


async def test_step_that_commits_its_own_record_is_progress(sqlite_url: str) -> None:
    losses = []

    @aj.job("durable:book")
    async def book(ctx: aj.DurableContext) -> None:
        async def commit() -> None:
            async with harness.runtime.store.engine.begin() as tx:
                await ctx.record_step_in(tx, None)

        await ctx.step(f"book {ctx.attempt}", commit)
        losses.append((await harness.runtime.runs.get(ctx.run_id)).lost_attempts)
        await asyncio.Event().wait()

    async with JobHarness(book, store=sqlite_url, grace=0) as harness:
        run = await book.dispatch()
        await harness.drain()
        await count_losses(harness.runtime, harness.clock, run.id, 2)
    assert losses[:2] == [0, 0]
