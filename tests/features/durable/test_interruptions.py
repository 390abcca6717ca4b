"""Suspensions, shutdowns, and lost leases are invisible to a durable handler."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from sqlalchemy import update

import actorjobs as aj
from actorjobs._store.schema.tables import runs
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import (
    DAY,
    ONCE,
    current_runtime,
    define,
    do,
    done,
    hang,
    hang_once,
    note,
    report,
    run_to_completion,
    until_draining,
)
from tests.support.waiting import TIMEOUT_SECONDS, until


@pytest.mark.slow
async def test_suspension_skips_except_blocks_and_the_steps_in_finally(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.sleep("pause", DAY)
        except Exception:
            done.append("except")
        finally:
            done.append(f"finally {ctx.cancel_reason}")
            await ctx.step("delete", do, "delete")

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, done) == ("succeeded", ["finally suspended", "finally None", "delete"])


@pytest.mark.slow
@pytest.mark.parametrize("reaction", ["step", "dispatch", "return", "raise"])
async def test_handler_cannot_react_to_a_suspension(sqlite_url: str, reaction: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        try:
            await ctx.sleep("pause", DAY)
        except BaseException:
            if reaction == "step":
                await ctx.compensate("undo", do, "undo")
            elif reaction == "dispatch":
                await note.dispatch("undo")
            elif reaction == "raise":
                raise aj.Fail("interrupted") from None
            return "interrupted"
        return "awake"

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.run.result, finished.outcomes, done) == ("awake", ["suspended", "succeeded"], [])


@pytest.mark.slow
async def test_shutdown_repeats_only_the_step_that_it_cut_off(every_url: str) -> None:
    keys: list[str] = []

    async def handler(ctx: aj.DurableContext) -> None:
        async def use() -> None:
            keys.append(ctx.idempotency_key)
            await hang_once("use")

        await ctx.step("create", do, "create")
        try:
            await ctx.step("use", use)
        finally:
            await ctx.step("delete", do, "delete")

    job = define(handler, retry=ONCE)
    async with aj.Runtime(store=every_url, jobs=[job], grace=0):
        handle = await job.dispatch()
        await until(lambda: "use" in done)
    async with aj.Runtime(store=every_url, jobs=[job]) as runtime:
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "succeeded"
    assert (done, keys) == (["create", "use", "use", "delete"], [keys[0]] * 2)


@pytest.mark.slow
async def test_first_step_that_was_cut_off_is_finished_and_compensated(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", hang_once, "charge")
        try:
            await ctx.step("ship", do, "ship")
        except aj.RunCanceled:
            await ctx.compensate("refund", do, "refund")
            raise

    job = define(handler)
    async with aj.Runtime(store=every_url, jobs=[job], grace=0):
        handle = await job.dispatch()
        await until(lambda: done)
    async with aj.Runtime(store=every_url).client() as client:
        await client.runs.cancel(handle.id)
    async with aj.Runtime(store=every_url, jobs=[job]) as runtime:
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "canceled"
    assert done == ["charge", "charge", "refund"]


async def test_error_of_a_step_that_was_cut_off_is_not_recorded(sqlite_url: str) -> None:
    async def upload() -> None:
        try:
            await hang_once("upload")
        except asyncio.CancelledError:
            raise OSError("connection closed") from None

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("upload", upload)

    job = define(handler, retry=ONCE)
    async with aj.Runtime(store=sqlite_url, jobs=[job], grace=0):
        handle = await job.dispatch()
        await until(lambda: done)
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
        finished = await report(handle.id)
    assert (finished.outcomes, finished.steps["upload"].failures) == (["interrupted", "succeeded"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("branches", ["a", "ab"], ids=["one branch", "two branches"])
async def test_draining_finishes_running_steps_and_starts_no_more(every_url: str, branches: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def first(name: str) -> None:
            await do(f"{name}1")
            await until_draining(ctx)

        async def branch(name: str) -> None:
            await ctx.step(f"{name}1", first, name)
            await ctx.step(f"{name}2", do, f"{name}2")

        await (branch("a") if branches == "a" else ctx.gather(*map(branch, branches)))

    job = define(handler, retry=ONCE)
    async with aj.Runtime(store=every_url, jobs=[job], grace=TIMEOUT_SECONDS):
        handle = await job.dispatch()
        await until(lambda: len(done) == len(branches))
    assert done == [f"{name}1" for name in branches]
    async with aj.Runtime(store=every_url, jobs=[job]) as runtime:
        await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
        assert (await report(handle.id)).outcomes == ["interrupted", "succeeded"]
    assert sorted(done) == [f"{name}{number}" for name in branches for number in (1, 2)]


@pytest.mark.slow
async def test_draining_suspends_a_run_in_a_short_sleep(sqlite_url: str, clock: aj.VirtualClock) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.sleep("pause", 1)

    job = define(handler)
    async with aj.Runtime(store=sqlite_url, jobs=[job], clock=clock, grace=TIMEOUT_SECONDS):
        handle = await job.dispatch()
        await clock.settle()
        assert (await handle.run()).state == "running"
    async with aj.Runtime(store=sqlite_url, jobs=[job], clock=clock):
        await clock.advance(2)
        assert (await report(handle.id)).outcomes == ["suspended", "succeeded"]


async def test_attempt_that_lost_its_lease_records_nothing_and_starts_no_step(every_url: str) -> None:
    exited = asyncio.Event()

    async def handler(ctx: aj.DurableContext) -> None:
        async def lose_lease() -> None:
            async with current_runtime().store.engine.begin() as tx:
                await tx.execute(update(runs).where(runs.c.id == ctx.run_id).values(attempt=runs.c.attempt + 1))

        try:
            with suppress(BaseException):
                await ctx.step("use", lose_lease)
            await ctx.step("delete", do, "delete")
        finally:
            exited.set()

    job = define(handler)
    async with aj.Runtime(store=every_url, jobs=[job]):
        handle = await job.dispatch()
        await until(exited.is_set)
        assert ((await report(handle.id)).states, done) == ({"use": "pending"}, [])


async def test_forced_cancellation_cuts_off_a_step_and_skips_compensation(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("create", do, "create")
        try:
            await ctx.step("use", hang, "use")
        finally:
            await ctx.step("delete", do, "delete")

    job = define(handler)
    async with aj.Runtime(store=every_url, jobs=[job]) as runtime:
        handle = await job.dispatch()
        await until(lambda: "use" in done)
        await runtime.runs.cancel(handle.id, force=True)
        await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
        finished = await report(handle.id)
    assert (finished.run.state, finished.states, done) == ("canceled", {"create": "done"}, ["create", "use"])


async def test_forced_cancellation_does_not_wake_a_sleeping_run(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.sleep("pause", DAY)
        finally:
            await ctx.step("delete", do, "delete")

    job = define(handler)
    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        assert (await harness.runtime.runs.cancel(handle.id, force=True)).state == "canceled"
        await harness.advance(days=2)
        assert ((await handle.run()).attempt, done) == (1, [])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cut off", "drained"])
async def test_cancellation_after_a_shutdown_finishes_only_a_step_that_was_cut_off(every_url: str, how: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def reserve() -> None:
            await do("reserve")
            if how == "drained":
                await until_draining(ctx)

        await ctx.step("reserve", reserve)
        await ctx.step("charge", hang_once, "charge")
        try:
            await ctx.step("ship", do, "ship")
        except aj.RunCanceled:
            await ctx.compensate("refund", do, "refund")
            raise

    job = define(handler)
    async with aj.Runtime(store=every_url, jobs=[job], grace=0 if how == "cut off" else TIMEOUT_SECONDS):
        handle = await job.dispatch()
        await until(lambda: ("charge" if how == "cut off" else "reserve") in done)
    async with aj.Runtime(store=every_url, jobs=[job]).client() as client:
        await client.runs.cancel(handle.id)
    async with aj.Runtime(store=every_url, jobs=[job]) as runtime:
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "canceled"
    assert done == (["reserve", "charge", "charge", "refund"] if how == "cut off" else ["reserve"])
