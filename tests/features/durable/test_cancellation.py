"""Cancellations and deadlines are recorded outcomes that a handler can compensate for."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import (
    DAY,
    Declined,
    Report,
    define,
    do,
    do_slowly,
    done,
    flaky,
    note,
    report,
    run_to_completion,
)


async def cancel_after(seconds: float, url: str, handler: Any, **options: Any) -> Report:
    """Run the handler, cancel it, and advance the clock by an hour."""
    job = define(handler, **options)
    async with JobHarness(job, note, store=url) as harness:
        handle = await job.dispatch()
        await harness.advance(seconds)
        await handle.cancel()
        await harness.advance(hours=1)
        return await report(handle.id)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["sleep", "short sleep", "message", "run", "backoff", "snooze"])
async def test_cancellation_ends_the_current_wait_and_compensation_is_durable(every_url: str, operation: str) -> None:
    def fail(error: Exception) -> None:
        raise error

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            match operation:
                case "sleep" | "short sleep":
                    await ctx.sleep("pause", DAY if operation == "sleep" else 1)
                case "message":
                    await ctx.wait_for("approval", bool)
                case "run":
                    await ctx.wait_for(await ctx.dispatch("child", note.options(delay=DAY), "child"))
                case _:
                    await ctx.step("ship", fail, Declined() if operation == "backoff" else aj.Snooze(DAY))
        except aj.RunCanceled:
            await ctx.compensate("refund", flaky, "refund")
            await ctx.sleep("settlement", 600)
            await ctx.dispatch("notify", note, "notify")
            raise

    finished = await cancel_after(0.5, every_url, handler)
    assert (finished.run.state, done) == ("canceled", ["charge", "refund", "refund", "notify"])
    assert list(finished.states.values()).count("canceled") == 1
    assert finished.outcomes[-3:] == ["failed", "suspended", "canceled"]


@pytest.mark.slow
async def test_running_step_finishes_before_the_cancellation_is_raised(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("create", do_slowly, "create", 5)
        try:
            await ctx.step("use", do, "use")
        finally:
            await ctx.step("delete", do_slowly, "delete")

    finished = await cancel_after(1, every_url, handler)
    assert (finished.outcomes, done) == (["canceled"], ["create", "delete"])
    assert finished.states == {"create": "done", "use": "canceled", "delete": "done"}


async def test_run_succeeds_if_it_is_canceled_during_its_last_step(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        return await ctx.step("ship", do_slowly, "ship")

    assert (await cancel_after(1, sqlite_url, handler)).run.result == "ship"


async def test_except_exception_does_not_catch_a_cancellation(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(Exception):
            await ctx.sleep("pause", DAY)
        await ctx.step("charge", do, "charge")

    assert ((await cancel_after(60, sqlite_url, handler)).run.state, done) == ("canceled", [])


async def test_handler_can_handle_a_cancellation_and_succeed(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        with suppress(aj.RunCanceled):
            await ctx.sleep("pause", DAY)
        await ctx.sleep("wind down", 60)
        return await ctx.step("summary", do, "summary")

    finished = await cancel_after(60, sqlite_url, handler)
    assert (finished.run.state, finished.run.result) == ("succeeded", "summary")


async def test_failed_compensation_dead_letters_the_run_and_retry_finishes_it(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.sleep("pause", DAY)
        except aj.RunCanceled:
            await ctx.compensate("refund", flaky, "refund", 3)
            raise

    job = define(handler)
    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        await handle.cancel()
        await harness.advance(60)
        failed = await report(handle.id)
        assert (failed.run.state, failed.error.name) == ("dead_lettered", "StepFailed")
        await harness.runtime.runs.retry(handle.id)
        await harness.advance(60)
        assert ((await handle.run()).state, done) == ("canceled", ["refund"] * 4)


@pytest.mark.slow
async def test_every_branch_and_then_the_parent_compensates_once(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def book(name: str, seconds: float) -> None:
            await ctx.step(f"book {name}", do_slowly, f"book {name}", seconds)
            try:
                await ctx.wait_for(name, bool)
            except aj.RunCanceled:
                await ctx.sleep(f"before undoing {name}", seconds * 60)
                await ctx.compensate(f"undo {name}", do, f"undo {name}")
                raise

        try:
            await ctx.gather(ctx.step("optional", do, "optional", aj.Fail("no")), book("car", 1), book("hotel", 4))
        except aj.RunCanceled:
            await ctx.gather(ctx.step("notify", do, "notify"))
            raise

    finished = await cancel_after(2, every_url, handler)
    assert finished.run.state == "canceled"
    assert done == ["optional", "book car", "book hotel", "undo car", "undo hotel", "notify"]


@pytest.mark.slow
async def test_second_cancellation_does_not_interrupt_compensation_unless_forced(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.sleep("pause", DAY)
        finally:
            for name in "ab":
                await ctx.sleep("settlement", 100)
                await ctx.step(name, do, name)

    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        for force in (False, False, True):
            await harness.advance(60)
            await harness.runtime.runs.cancel(handle.id, force=force)
        await harness.advance(days=1)
        assert ((await handle.run()).state, done) == ("canceled", ["a"])


async def test_run_that_has_not_started_is_canceled_immediately(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await do("started")

    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.options(delay=60).dispatch()
        assert (await harness.runtime.runs.cancel(handle.id)).state == "canceled"
        await harness.advance(120)
    assert done == []


@pytest.mark.slow
async def test_resumed_run_finishes_the_sleep_that_was_canceled(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        await ctx.gather(ctx.sleep("pause", DAY), ctx.now("sibling"))
        await ctx.step("ship", do, "ship")

    job = define(handler)
    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        await handle.cancel()
        await harness.advance(60)
        runs = harness.runtime.runs
        resumed = await runs.retry(handle.id)
        await harness.advance(hours=23)
        assert done == ["charge"]
        await harness.advance(hours=1)
        assert ((await runs.get(resumed.id)).state, done) == ("succeeded", ["charge", "ship"])


async def test_cancel_inside_a_step_is_raised_as_run_canceled(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("check", do, "check", aj.Cancel("The order was withdrawn."))
        except aj.RunCanceled as canceled:
            await ctx.sleep("pause", 60)
            await ctx.compensate("refund", do, canceled.reason)
            raise

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, done) == ("canceled", ["check", "The order was withdrawn."])


# Deadlines


@pytest.mark.slow_variants
@pytest.mark.parametrize("operation", ["sleep", "message", "steps"])
async def test_deadline_cancels_the_run_and_lets_it_compensate(every_url: str, operation: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        start = await ctx.now("start")
        try:
            if operation == "steps":
                for number in range(10):
                    await ctx.step(f"part {number}", do_slowly, "part")
            else:
                await (ctx.sleep("pause", DAY) if operation == "sleep" else ctx.wait_for("approval", bool))
        except aj.RunCanceled as canceled:
            elapsed = await ctx.now("end") - start
            await ctx.sleep("settlement", 60)
            await ctx.compensate("refund", do, f"{elapsed.total_seconds():.0f} s: {canceled.reason}")
            raise

    finished = await run_to_completion(every_url, handler, deadline=5)
    parts, seconds = (["part"] * 3, 6) if operation == "steps" else ([], 5)
    assert (finished.run.state, done) == ("canceled", [*parts, f"{seconds} s: The run has exceeded its deadline."])


async def test_deadline_is_measured_from_the_dispatch(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")

    job = define(handler, deadline=100)
    async with JobHarness(job, store=sqlite_url) as harness:
        handles = [await job.options(delay=delay).dispatch() for delay in (80, 90)]
        await harness.advance(85)
        await harness.runtime.queues.pause("default")
        await harness.advance(20)
        await harness.runtime.queues.resume("default")
        await harness.advance(1)
        assert ([(await handle.run()).state for handle in handles], done) == (["succeeded", "canceled"], ["charge"])


def test_deadline_requires_a_durable_handler() -> None:
    async def handler(ctx: aj.JobContext) -> None: ...

    with pytest.raises(aj.InvalidOption, match="DurableContext"):
        define(handler, deadline=100)
