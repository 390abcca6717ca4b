"""Compensations and resumed steps neither lose nor repeat effects."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from sqlalchemy.orm import Session

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import DAY, Declined, define, do, do_slowly, done, flaky, note, run_to_completion
from tests.features.durable.test_cancellation import cancel_after


async def test_identical_dispatches_after_a_checkpoint_are_not_dropped(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def pages() -> None:
            page = ctx.state.get("page", 0)
            await note.dispatch("page")
            await ctx.checkpoint(page=page + 1)
            if page < 2:
                raise aj.Snooze(30)

        await ctx.step("pages", pages)

    await run_to_completion(sqlite_url, handler, note)
    assert done == ["page"] * 3


@pytest.mark.slow
async def test_cancellation_does_not_skip_the_compensation_for_a_failure(sqlite_url: str) -> None:
    async def ship() -> None:
        await do_slowly("ship", 5)
        raise aj.Fail("out of stock")

    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("ship", ship)
        except aj.StepFailed:
            await ctx.compensate("refund", flaky, "refund")
            raise

    await cancel_after(1, sqlite_url, handler)
    assert done == ["ship", "refund", "refund"]


@pytest.mark.slow
async def test_cancellation_stops_a_fallback(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("all", do, "all", aj.Fail("too many"))
        except aj.StepFailed:
            for recipient in ("ada", "grace"):
                await ctx.step(recipient, do_slowly, recipient, 5)

    finished = await cancel_after(1, sqlite_url, handler)
    assert (finished.run.state, done) == ("dead_lettered", ["all", "ada"])  # It could be a rollback.


@pytest.mark.slow
async def test_shielded_step_runs_before_the_cancellation_is_raised(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("use", do_slowly, "use", 5)
        finally:
            await ctx.options(shield=True).step("delete", do, "delete")
        await ctx.step("report", do, "report")

    finished = await cancel_after(1, sqlite_url, handler)
    assert (finished.run.state, done) == ("canceled", ["use", "delete"])


async def test_handled_cancel_of_a_step_does_not_hide_a_cancellation(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.RunCanceled):
            await ctx.step("offer", do, "offer", aj.Cancel("declined"))
        await ctx.sleep("trial", 600)
        await ctx.step("charge", do, "charge")

    finished = await cancel_after(1, sqlite_url, handler)
    assert (finished.run.state, done) == ("canceled", ["offer"])


async def test_no_step_starts_after_a_cancellation_in_the_backoff_of_the_run(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("reserve", do, "reserve")
        await flaky("between steps")
        await ctx.step("charge", do, "charge")

    finished = await cancel_after(1, every_url, handler)
    assert (finished.run.state, "charge" in done) == ("canceled", False)


async def test_gather_raises_the_error_of_a_failed_compensation(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def pay() -> None:
            try:
                await ctx.sleep("payment", DAY)
            except aj.RunCanceled:
                await ctx.compensate("refund", do, "refund", aj.Fail("declined"))
                raise

        await ctx.gather(ctx.sleep("shipment", DAY), pay())

    finished = await cancel_after(1, sqlite_url, handler)
    assert (finished.run.state, finished.error.name) == ("dead_lettered", "StepFailed")


async def test_compensated_error_is_not_retried_when_it_is_wrapped(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await flaky("between steps")
        except OSError as error:
            await ctx.compensate("refund", do, "refund")
            raise Declined from error
        await ctx.step("ship", do, "ship")

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, done) == ("dead_lettered", ["between steps", "refund"])


async def timeout_around_a_suspension(ctx: aj.DurableContext) -> None:
    async with asyncio.timeout(3600):
        await ctx.sleep("trial", DAY)


async def session_without_a_connection(ctx: aj.DurableContext) -> None:
    with Session() as session, session.begin():
        await ctx.step("charge", do, "charge")


def sleep_that_is_not_awaited(ctx: aj.DurableContext) -> None:
    _ = ctx.sleep("trial", DAY)


@pytest.mark.parametrize(
    "handler", [timeout_around_a_suspension, session_without_a_connection, sleep_that_is_not_awaited]
)
async def test_form_that_would_be_ignored_is_refused(sqlite_url: str, handler: object) -> None:
    assert callable(handler)
    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.error.name, done) == ("NotDurable", [])


@pytest.mark.slow_variants
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("operation", ["step", "sleep", "wait", "dispatch", "gather"])
async def test_operation_without_await_is_refused(sqlite_url: str, operation: str, is_last: bool) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        {
            "step": lambda: ctx.step("verify", do, "verify"),
            "sleep": lambda: ctx.sleep("trial", DAY),
            "wait": lambda: ctx.wait_for("approval"),
            "dispatch": lambda: ctx.dispatch("notify", note, "notify"),
            "gather": lambda: ctx.gather(ctx.sleep("trial", DAY)),
        }[operation]()
        if not is_last:
            await ctx.step("charge", do, "charge")

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.error.name, done) == ("NotDurable", [])
    assert "never awaited" in finished.error.message


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_operation_that_an_error_has_discarded_does_not_prevent_compensation(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.gather(ctx.step("ship", do, "ship"), ctx.sleep("", DAY))
        except aj.InvalidOption:
            await ctx.compensate("refund", do, "refund")
            raise

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.error.name, done) == ("InvalidOption", ["refund"])


@pytest.mark.slow
async def test_retry_leaves_the_siblings_of_a_compensated_branch_canceled(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def pay() -> None:
            try:
                await ctx.sleep("payment", 600)
            except aj.RunCanceled:
                await ctx.compensate("refund", flaky, "refund", 3)
                raise

        async def ship() -> None:
            await ctx.sleep("packing", 600)
            await ctx.step("ship", do, "ship")

        await ctx.gather(pay(), ship())

    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(10)
        await handle.cancel()
        await harness.advance(60)
        await harness.runtime.runs.retry(handle.id)
        await harness.advance(hours=1)
        assert ((await handle.run()).state, done) == ("canceled", ["refund"] * 4)


async def test_dispatch_from_a_thread_without_the_context_of_its_step_is_refused(sqlite_url: str) -> None:
    def handler(ctx: aj.DurableContext) -> None:
        def fan_out() -> None:
            with ThreadPoolExecutor() as pool:
                pool.submit(ctx.dispatch_sync, note, "child").exception()

        ctx.step_sync("fan out", fan_out)

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.error.name, done) == ("NotDurable", [])
    assert "thread of your own" in finished.error.message
