"""Retries, timeouts, and final failures of steps, and how operators resume them."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import suppress
from typing import Any

import pytest
from pydantic import BaseModel, Field
from sqlalchemy.exc import IntegrityError

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import (
    DAY,
    ONCE,
    Declined,
    define,
    do,
    do_slowly,
    done,
    flaky,
    hang,
    hang_once,
    note,
    report,
    run_to_completion,
)

# Retries


@pytest.mark.slow
async def test_each_step_has_its_own_tries(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        for name in "abc":
            await ctx.step(name, flaky, name, 2)

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.state, "".join(done), finished.run.failures) == ("succeeded", "aaabbbccc", 0)
    assert [(step.failures, step.tries) for step in finished.steps.values()] == [(2, 3)] * 3


async def test_step_options_override_the_retry_policy_of_the_job(sqlite_url: str) -> None:
    @aj.job("durable:job", retry=ONCE)
    async def job(ctx: aj.DurableContext) -> None:
        async def pay() -> None:
            await do(f"{ctx.step_failures} {ctx.is_last_attempt}", Declined())

        await ctx.options(retry=aj.Retry(3, aj.Fixed(100))).step("pay", pay)

    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(99)
        assert ((await handle.run()).state, done) == ("retrying", ["0 False"])
        await harness.advance(110)
        assert ((await handle.run()).state, done) == ("dead_lettered", ["0 False", "1 False", "2 True"])


@pytest.mark.slow
async def test_uncaught_failure_dead_letters_the_run_with_the_original_traceback(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.wait_for("approval", str, timeout=3600)
        await ctx.step("refund", do, "refund", OSError("down"))

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.state, finished.error.name, len(done)) == ("dead_lettered", "StepFailed", 3)
    assert finished.error.message == "Step 'refund' failed after 3 tries: OSError: down"
    assert "in do_sync" in finished.error.stack


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("error", "retry", "tries"),
    [
        (aj.Fail("no money"), aj.Retry(3), 1),
        (Declined(), aj.Retry(3, never=Declined), 1),
        (aj.RetryLater(60), aj.Retry(3), 3),
        (OSError(), aj.Retry(10, aj.Fixed(100), max_elapsed=250), 3),
        (asyncio.CancelledError(), aj.Retry(2), 2),
    ],
    ids=["Fail", "never", "RetryLater", "max_elapsed", "CancelledError"],
)
async def test_retry_policy_decides_when_a_failure_is_final(
    sqlite_url: str, error: BaseException, retry: aj.Retry, tries: int
) -> None:
    async def handler(ctx: aj.DurableContext) -> int | None:
        try:
            await ctx.step("charge", do, "charge", error)
        except aj.StepFailed as failed:
            return failed.failures
        return None

    assert (await run_to_completion(sqlite_url, handler, retry=retry)).run.result == len(done) == tries


@pytest.mark.slow
async def test_dispatch_from_a_failing_step_does_not_reset_its_tries(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def ship() -> None:
            await note.dispatch(f"alert {ctx.attempt}")
            raise Declined

        await ctx.step("ship", ship)

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.run.state, done) == ("dead_lettered", ["alert 1", "alert 2", "alert 3"])


@pytest.mark.slow
async def test_error_between_steps_uses_the_attempts_of_the_run(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        raise Declined

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, finished.outcomes, done) == ("dead_lettered", ["failed"] * 3, ["charge"])


async def test_max_elapsed_between_steps_is_measured_from_the_last_operation(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.sleep("pause", DAY)
        await do("between steps", Declined())

    finished = await run_to_completion(every_url, handler, retry=aj.Retry(10, aj.Fixed(100), max_elapsed=250))
    assert (finished.run.state, len(done)) == ("dead_lettered", 3)


@pytest.mark.slow
async def test_compensated_error_between_steps_is_not_retried(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("create", do, "create")
        try:
            await flaky("between steps")
            await ctx.step("use", do, "use")
        finally:
            await ctx.compensate("delete", do, "delete")

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, done) == ("dead_lettered", ["create", "between steps", "delete"])


# Caught failures


@pytest.mark.slow
async def test_fallback_does_not_retry_the_failed_step_on_resume(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("first", do, "first", OSError())
        except aj.StepFailed:
            await ctx.step("second", do, "second")
        for _ in range(2):
            await ctx.sleep("pause", DAY)

    finished = await run_to_completion(every_url, handler)
    assert done == ["first", "first", "first", "second"]
    assert finished.outcomes == ["failed", "failed", "suspended", "suspended", "succeeded"]


async def test_caught_failure_is_the_same_in_every_attempt(every_url: str) -> None:
    errors: dict[str, Exception] = {
        "created at run time": type("NoSuchKey", (Declined,), {})("key"),
        "subprocess": subprocess.CalledProcessError(1, ["convert", "a.png"]),
        "sqlalchemy": IntegrityError("INSERT", {}, Exception("twice")),
        "group": ExceptionGroup("files", [Declined("a.csv")]),
        "unstorable text": ValueError("a\0\ud800"),
        "long text": ValueError("x" * 300_000),
    }
    seen: dict[str, list[Any]] = {name: [] for name in errors}

    async def handler(ctx: aj.DurableContext) -> None:
        for name, error in errors.items():
            try:
                await ctx.step(name, do, name, error)
            except aj.StepFailed as failed:
                seen[failed.step].append((failed.matches(Declined), failed.message, str(failed), failed.__context__))
        await ctx.sleep("pause", DAY)

    finished = await run_to_completion(every_url, handler, retry=ONCE)
    assert (finished.run.state, done) == ("succeeded", list(errors))
    assert all(first == resumed for first, resumed in seen.values())
    assert [name for name in errors if seen[name][0][0]] == ["created at run time", "group"]
    assert seen["subprocess"][0][1] == str(errors["subprocess"])


async def test_rejected_dispatch_is_recorded_and_not_retried(sqlite_url: str) -> None:
    @aj.job("durable:sync", unique=aj.Unique(("customer",), on_conflict="raise"))
    async def sync(customer: int) -> None:
        await do(f"sync {customer}")

    @aj.job("durable:job")
    async def job(ctx: aj.DurableContext) -> list[int]:
        skipped: list[int] = []
        for customer in (1, 2):
            try:
                await ctx.dispatch(f"sync {customer}", sync, customer)
            except aj.StepFailed as error:
                skipped += [customer] if error.matches(aj.DuplicateRun) else []
        await ctx.sleep("pause", DAY)
        return skipped

    async with JobHarness(job, sync, store=sqlite_url) as harness:
        await sync.options(delay=600).dispatch(1)
        handle = await job.dispatch()
        await harness.advance(days=2)
        finished = await report(handle.id)
    assert (finished.run.result, finished.outcomes, done) == ([1], ["suspended", "succeeded"], ["sync 2", "sync 1"])


class Card(BaseModel):
    pin: str = Field("pin-sesame", repr=False)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["in a step", "between steps"])
async def test_errors_do_not_show_the_secrets_of_steps(sqlite_url: str, where: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        error = Declined(f"wrong {(await ctx.step('card', Card)).pin}")
        await (ctx.step("pay", do, "pay", error) if where == "in a step" else do("pay", error))

    finished = await run_to_completion(sqlite_url, handler)
    assert all(error.message.endswith("wrong ••••••") for error in finished.run.errors)
    assert "sesame" not in repr([finished.run.errors, [step.error for step in finished.steps.values()]])
    assert len(finished.run.errors) == 3


# Timeouts


@pytest.mark.slow
async def test_timeout_applies_to_each_try(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        for name in "abc":
            await ctx.step(name, do_slowly, name, 2)
        await ctx.step("d", hang_once, "d")

    finished = await run_to_completion(sqlite_url, handler, timeout=3)
    assert (finished.outcomes, "".join(done), finished.run.failures) == (["timed_out", "succeeded"], "abcdd", 0)


@pytest.mark.slow
async def test_step_timeout_can_exceed_the_timeout_of_the_job(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.options(timeout=20).step("export", do_slowly, "export", 10)

    assert (await run_to_completion(sqlite_url, handler, timeout=1)).outcomes == ["succeeded"]


@pytest.mark.slow
async def test_timed_out_step_takes_no_time_on_resume(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> int:
        timeouts = 0
        for number in range(4):
            try:
                await ctx.options(timeout=2).step(f"ping {number}", hang, str(number))
            except aj.StepFailed as error:
                timeouts += error.matches(TimeoutError)
            await ctx.sleep("pause", 60)
        return timeouts

    finished = await run_to_completion(sqlite_url, handler, timeout=3, retry=ONCE)
    assert (finished.run.result, "".join(done)) == (4, "0123")


async def test_timeout_applies_to_code_between_steps(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            await hang_once("between steps")
        finally:
            await ctx.step("release", do, f"release in attempt {ctx.attempt}")

    finished = await run_to_completion(sqlite_url, handler, timeout=1)
    assert finished.outcomes == ["timed_out", "succeeded"]
    assert done == ["charge", "between steps", "between steps", "release in attempt 2"]


async def test_step_that_ignores_its_timeout_ends_the_attempt(sqlite_url: str) -> None:
    async def stubborn() -> None:
        with suppress(asyncio.CancelledError):
            await hang("first")
        await hang("second")

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("stubborn", stubborn)

    finished = await run_to_completion(sqlite_url, handler, timeout=1, retry=ONCE)
    assert (finished.run.state, finished.error.name, done) == ("dead_lettered", "StepFailed", ["first", "second"])


# Retrying and replaying runs


@pytest.mark.slow
async def test_retry_gives_the_failed_step_all_of_its_tries(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.StepFailed):
            await ctx.step("optional", do, "optional", aj.Fail("no"))
        await ctx.step("charge", do, "charge")
        await ctx.step("ship", flaky, "ship", 5)

    job = define(handler)
    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        [finding] = [finding for finding in await harness.runtime.diagnose() if finding.check == "dead letters"]
        assert "errors retry" in finding.advice
        await harness.runtime.runs.retry(handle.id)
        await harness.advance(60)
        assert ((await handle.run()).state, done) == ("succeeded", ["optional", "charge", *["ship"] * 6])


@pytest.mark.slow
async def test_retry_repeats_a_failure_that_was_raised_after_other_steps(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("ship", flaky, "ship", 3)
            return
        except aj.StepFailed as error:
            failure = error
        await ctx.dispatch("alert", note, "alert")
        raise failure

    job = define(handler)
    async with JobHarness(job, note, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        assert (await report(handle.id)).outcomes == ["failed"] * 3
        await harness.runtime.runs.retry(handle.id)
        await harness.advance(60)
        assert ((await handle.run()).state, done.count("ship"), done.count("alert")) == ("succeeded", 4, 1)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("from_step", "repeated"),
    [("charge", ["charge", "mail", "ship"]), ("mail", ["mail", "ship"]), ("ship", ["ship"])],
    ids=["step", "dispatch", "failed step"],
)
async def test_from_step_repeats_that_step_and_later_steps(every_url: str, from_step: str, repeated: list[str]) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        await ctx.step("charge", do, "charge")
        approval = await ctx.wait_for("approval", str)
        await ctx.wait_for(await ctx.dispatch("mail", note, "mail"))
        await ctx.step("ship", flaky, "ship")
        return approval

    job = define(handler, retry=ONCE)
    async with JobHarness(job, note, store=every_url) as harness:
        runs = harness.runtime.runs
        handle = await job.dispatch()
        await runs.send(handle.id, "approval", "ada")
        await harness.advance(60)
        assert ((await handle.run()).state, done) == ("dead_lettered", ["charge", "mail", "ship"])
        with pytest.raises(aj.InvalidOption, match="has no step 'send'"):
            await runs.retry(handle.id, from_step="send")
        resumed = await runs.retry(handle.id, from_step=from_step)
        await harness.advance(60)
        assert ((await runs.get(resumed.id)).result, done[3:]) == ("ada", repeated)


@pytest.mark.slow
async def test_from_step_keeps_the_steps_of_other_branches(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.step("first", do, "first"), ctx.step("second", do_slowly, "second"))
        await ctx.step("last", flaky, "last")

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        await harness.runtime.runs.retry(handle.id, from_step="first")
        await harness.advance(60)
    assert done == ["first", "second", "last", "first", "last"]
