"""A canceled saga compensates, or else it is a dead letter."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import DAY, ONCE, Declined, define, do, do_sync, done, note
from tests.support.waiting import TIMEOUT_SECONDS, becomes

SOLD_OUT = "Sold out."


@asynccontextmanager
async def start(url: str, handler: Any, **options: Any) -> AsyncGenerator[tuple[JobHarness, aj.RunHandle[Any]]]:
    """Dispatch the handler as a job, and let it run for a minute."""
    job = define(handler, retry=ONCE, **options)
    async with JobHarness(job, note, store=url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        yield harness, handle


async def cancel(harness: JobHarness, handle: aj.RunHandle[Any]) -> str:
    """Cancel a run, and return its state an hour later."""
    await handle.cancel()
    await harness.advance(hours=1)
    return (await handle.run()).state


# Dead letters


@pytest.mark.slow_variants
@pytest.mark.parametrize("bug", ["error", "hang"])
async def test_saga_that_failed_between_steps_compensates_once_it_is_fixed(every_url: str, bug: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            if bug == "error":
                raise KeyError("address")
            if bug == "hang":
                await asyncio.Event().wait()
            await ctx.step("ship", do, "ship")
        except (aj.StepFailed, aj.RunCanceled):
            await ctx.compensate("refund", do, "refund")
            raise

    async with start(every_url, handler, timeout=5) as (harness, handle):
        assert await cancel(harness, handle) == "dead_lettered"
        bug = ""
        assert (await cancel(harness, handle), done) == ("canceled", ["charge", "refund"])


@aj.job("sagas:isolated", retry=ONCE, isolation="process")
def isolated(ctx: aj.DurableContext, directory: str) -> None:
    ctx.step_sync("charge", Path(directory, "charge").touch)
    try:
        Path(directory, "fix").stat()
        ctx.step_sync("ship", Path(directory, "ship").touch)
    except aj.RunCanceled:
        ctx.compensate_sync("refund", Path(directory, "refund").touch)
        raise


@pytest.mark.slow
async def test_isolated_saga_performs_no_further_step(sqlite_url: str, tmp_path: Path) -> None:
    directory = tmp_path / "effects"
    directory.mkdir()
    async with aj.Runtime(store=sqlite_url, jobs=[isolated]) as runtime:
        handle = await isolated.dispatch(str(directory))
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "dead_lettered"
        (directory / "fix").touch()
        await handle.cancel()
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "canceled"
    assert {path.name for path in directory.iterdir()} == {"charge", "fix", "refund"}


async def test_recorded_cleanup_does_not_lead_a_canceled_run_through_its_remaining_steps(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            if not is_fixed:
                raise KeyError("address")
            await ctx.step("ship", do, "ship")
        except aj.RunCanceled:
            await ctx.compensate("refund", do, "refund")
            raise
        finally:
            await ctx.step("unlock", do, "unlock")

    is_fixed = False
    async with start(sqlite_url, handler) as (harness, handle):
        is_fixed = True
        assert (await cancel(harness, handle), done) == ("canceled", ["charge", "unlock", "refund"])


@pytest.mark.parametrize("cause", [aj.Fail(SOLD_OUT), aj.Cancel(SOLD_OUT)])
async def test_rollback_that_broke_off_is_a_dead_letter_until_it_finishes(sqlite_url: str, cause: Exception) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("book", do, "book", cause)
        except (aj.StepFailed, aj.RunCanceled):
            await ctx.compensate("void", do, "void")
            if not is_fixed:
                raise KeyError("room") from None
            await ctx.compensate("release", do, "release")
            raise

    is_fixed = False
    async with start(sqlite_url, handler) as (harness, handle):
        assert await cancel(harness, handle) == "dead_lettered"
        is_fixed = True
        assert (await cancel(harness, handle), done) == ("canceled", ["book", "void", "release"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("ending", ["raise", "raise from", "fail", "bug", "fixed bug"])
async def test_dead_letter_that_has_rolled_back_is_canceled_without_force(sqlite_url: str, ending: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            if ending == "bug" or (ending == "fixed bug" and ctx.attempt == 1):
                raise KeyError("address")
            await ctx.step("ship", do_sync, "ship", aj.Fail(SOLD_OUT))
        except Exception as error:
            await ctx.compensate("refund", do, "refund")
            if ending == "raise from":
                raise Declined from error
            if ending == "fail":
                raise aj.Fail(SOLD_OUT) from None
            raise

    async with start(sqlite_url, handler) as (harness, handle):
        effects = list(done)
        assert (await cancel(harness, handle), done) == ("canceled", effects)
        assert (await harness.runtime.runs.replay(handle.id)).id != handle.id


async def test_dead_letter_without_a_completed_step_is_canceled_at_once(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.sleep("pause", 10)
        raise KeyError("address")

    async with start(sqlite_url, handler) as (_, handle):
        assert (await handle.cancel()).state == "canceled"


# Waiting rollbacks


@pytest.mark.slow_variants
@pytest.mark.parametrize("trigger", ["cancel", "deadline"])
@pytest.mark.parametrize("place", ["in except", "after except", "in a branch"])
@pytest.mark.parametrize("operation", ["sleep", "message"])
async def test_waiting_rollback_finishes(sqlite_url: str, trigger: str, place: str, operation: str) -> None:
    async def roll_back(ctx: aj.DurableContext) -> None:
        await ctx.compensate("void", do, "void")
        await (ctx.sleep("settlement", DAY) if operation == "sleep" else ctx.wait_for("settled"))
        await ctx.compensate("release", do, "release")

    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("book", do, "book", aj.Fail(SOLD_OUT))
        except aj.StepFailed:
            if place != "after except":
                await (roll_back(ctx) if place == "in except" else ctx.gather(roll_back(ctx)))
                raise
        await roll_back(ctx)
        raise aj.Fail(SOLD_OUT)

    async with start(sqlite_url, handler, deadline=600 if trigger == "deadline" else None) as (harness, handle):
        if trigger == "cancel":
            await handle.cancel()
        await harness.advance(hours=1)
        assert done == ["book", "void"]
        await harness.runtime.runs.send(handle.id, "settled", None)
        await harness.advance(days=1)
        state = "canceled" if trigger == "cancel" else "dead_lettered"
        assert ((await handle.run()).state, done) == (state, ["book", "void", "release"])


async def test_waiting_rollback_can_be_forced_to_stop(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.compensate("void", do, "void")
        await ctx.wait_for("settled")

    async with start(sqlite_url, handler) as (harness, handle):
        assert await cancel(harness, handle) == "scheduled"
        assert "force=True" in caplog.text
        assert (await handle.cancel(force=True)).state == "canceled"


@pytest.mark.slow_variants
@pytest.mark.parametrize("trigger", ["cancel", "deadline"])
@pytest.mark.parametrize("operation", ["step", "dispatch"])
@pytest.mark.parametrize("ending", ["raise", "continue"])
async def test_rollback_performs_its_plain_steps(sqlite_url: str, trigger: str, operation: str, ending: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("book", do, "book", aj.Fail(SOLD_OUT))
        except aj.StepFailed:
            await ctx.compensate("void", do, "void")
            await ctx.sleep("settlement", 1200)
            if operation == "step":
                await ctx.step("mail", do, "mail")
            else:
                await ctx.wait_for(await ctx.dispatch("mail", note, "mail"))
            await ctx.compensate("release", do, "release")
            if ending == "raise":
                raise
        await ctx.step("rebook", do, "rebook")

    async with start(sqlite_url, handler, deadline=600 if trigger == "deadline" else None) as (harness, handle):
        if trigger == "cancel":
            await handle.cancel()
        await harness.advance(hours=1)
        state = "dead_lettered" if (trigger, ending) == ("deadline", "raise") else "canceled"
        assert ((await handle.run()).state, done) == (state, ["book", "void", "mail", "release"])


@aj.job("sagas:isolated_rollback", retry=ONCE, isolation="process")
def isolated_rollback(ctx: aj.DurableContext, directory: str) -> None:
    ctx.step_sync("charge", Path(directory, "charge").touch)
    try:
        ctx.step_sync("ship", Path(directory, "missing").rmdir)
    except aj.StepFailed:
        ctx.wait_for_sync("approved")
        ctx.compensate_sync("refund", Path(directory, "refund").touch)
        ctx.step_sync("mail", Path(directory, "mail").touch)
        ctx.compensate_sync("release", Path(directory, "release").touch)
        raise


@pytest.mark.slow
async def test_isolated_rollback_finishes_after_a_retry(sqlite_url: str, tmp_path: Path) -> None:
    directory = tmp_path / "effects"
    directory.mkdir()
    async with aj.Runtime(store=sqlite_url, jobs=[isolated_rollback]) as runtime:
        handle = await isolated_rollback.dispatch(str(directory))

        async def is_waiting() -> bool:
            return len(await runtime.runs.steps(handle.id)) == 3

        await becomes(is_waiting)
        await handle.cancel()
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "dead_lettered"
        await runtime.runs.retry(handle.id)
        await runtime.runs.send(handle.id, "approved", None)
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "canceled"
    assert {path.name for path in directory.iterdir()} == {"charge", "refund", "mail", "release"}


@pytest.mark.slow_variants
@pytest.mark.parametrize("way_out", ["retry", "force"])
@pytest.mark.parametrize("operation", ["sleep", "message"])
async def test_rollback_that_waits_first_is_a_dead_letter(every_url: str, operation: str, way_out: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            await ctx.step("book", do, "book", aj.Fail(SOLD_OUT))
        except aj.StepFailed:
            await (ctx.sleep("grace", 1200) if operation == "sleep" else ctx.wait_for("approved", timeout=1200))
            await ctx.compensate("refund", do, "refund")
            raise

    async with start(every_url, handler) as (harness, handle):
        for _ in range(2):  # Another cancellation must not run the block, which could be a fallback.
            assert (await cancel(harness, handle), done) == ("dead_lettered", ["charge", "book"])
            message = (await handle.run()).errors[-1].message
            assert "runs retry" in message
            assert "force=True" in message
        assert (await harness.runtime.runs.retry_many(state="dead_lettered")).done == 0
        await (harness.runtime.runs.retry(handle.id) if way_out == "retry" else handle.cancel(force=True))
        await harness.advance(hours=1)
        assert ((await handle.run()).state, "refund" in done) == ("canceled", way_out == "retry")


@pytest.mark.slow_variants
@pytest.mark.parametrize("case", ["compensates", "waits outside", "has no completed step"])
async def test_run_with_nothing_left_to_undo_is_canceled_after_a_failure(sqlite_url: str, case: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        if case != "has no completed step":
            await ctx.step("charge", do, "charge")
        try:
            try:
                await ctx.step("book", do, "book", aj.Fail(SOLD_OUT))
            except aj.StepFailed:
                if case != "waits outside":
                    await ctx.wait_for("approved")
            await ctx.wait_for("paid")
        except aj.RunCanceled:
            if case == "compensates":
                await ctx.compensate("refund", do, "refund")
            raise

    async with start(sqlite_url, handler) as (harness, handle):
        assert (await cancel(harness, handle), "refund" in done) == ("canceled", case == "compensates")


@pytest.mark.slow_variants
@pytest.mark.parametrize("after", ["except", "step", "gather"])
async def test_run_that_has_continued_after_a_rollback_is_canceled_in_its_wait(sqlite_url: str, after: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        if after == "except":
            try:
                await ctx.step("book", do, "book", aj.Fail(SOLD_OUT))
            except aj.StepFailed:
                await ctx.compensate("void", do, "void")
        else:
            await ctx.compensate("void", do, "void")
            rebook = ctx.step("rebook", do, "rebook")
            await (rebook if after == "step" else ctx.gather(rebook, ctx.sleep("pause", 1)))
        await ctx.wait_for("paid")

    async with start(sqlite_url, handler) as (harness, handle):
        assert await cancel(harness, handle) == "canceled"
