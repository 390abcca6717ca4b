"""Concurrency in durable handlers: `ctx.gather`, and `ctx.branches` for libraries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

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
    note,
    report,
    run_to_completion,
)

# ctx.gather


@pytest.mark.slow
async def test_branches_continue_while_another_sleeps(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> list[str]:
        async def sleeps() -> str:
            await ctx.sleep("pause", DAY)
            return await ctx.step("after", do, "after")

        async def works() -> str:
            return await ctx.step("one", do_slowly, "one") + await ctx.step("two", do_slowly, "two")

        return list(await ctx.gather(sleeps(), works()))

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, done) == (["after", "onetwo"], ["one", "two", "after"])
    assert finished.outcomes == ["suspended", "succeeded"]


async def test_sleeping_branches_keep_their_own_entries(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def remind(to: str, delay: float) -> None:
            with ctx.scope(to):
                await ctx.sleep("pause", delay)
                await ctx.step("send", do, f"step {to}")
                await ctx.dispatch("mail", note, f"job {to}")

        await ctx.gather(remind("ada", 1200), remind("bob", 300))

    assert (await run_to_completion(every_url, handler, note)).run.state == "succeeded"
    assert done == ["step bob", "job bob", "step ada", "job ada"]


@pytest.mark.slow
async def test_failed_step_does_not_cut_off_or_repeat_a_concurrent_step(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> list[str]:
        return list(await ctx.gather(ctx.step("charge", do_slowly, "charge"), ctx.step("mail", flaky, "mail", 2)))

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, done) == (["charge", "mail"], ["mail", "charge", "mail", "mail"])


async def test_timers_fire_while_another_branch_is_working(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def retries() -> None:
            await ctx.sleep("pause", 2)
            await ctx.options(retry=aj.Retry(2, aj.Fixed(2))).step("mail", flaky, "mail")

        await ctx.gather(ctx.step("export", do_slowly, "export", 8), retries())

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.outcomes, done) == (["succeeded"], ["mail", "mail", "export"])


async def test_all_branches_finish_before_the_first_error_in_argument_order_is_raised(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def later(name: str, delay: float, error: Exception | None) -> None:
            await ctx.sleep(name, delay)
            await ctx.step(name, do, name, error)

        await ctx.gather(later("a", 120, Declined()), later("b", 60, Declined()), later("c", 180, None))

    finished = await run_to_completion(sqlite_url, handler, retry=ONCE)
    assert (finished.error.message, done) == ("Step 'a' failed after 1 try: Declined.", ["b", "a", "c"])


async def test_failures_caught_in_nested_branches_are_raised_again_on_resume(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def branch() -> None:
            with suppress(aj.StepFailed):
                await ctx.gather(ctx.step("a", do, "a", Declined()), ctx.step("b", do, "b"))
                await ctx.step("unreachable", do, "unreachable")
            await ctx.step("notify", do, "notify")
            await ctx.sleep("branch", DAY)

        await ctx.gather(branch(), ctx.sleep("other", 2 * DAY))

    finished = await run_to_completion(sqlite_url, handler, retry=ONCE)
    assert (finished.outcomes, done) == (["suspended", "suspended", "succeeded"], ["a", "b", "notify"])


@pytest.mark.slow
async def test_retry_reopens_the_failed_step_of_every_branch(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.step("a", flaky, "a"), ctx.step("b", flaky, "b"), ctx.step("c", do_slowly, "c"))

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        await harness.runtime.runs.retry(handle.id)
        await harness.advance(60)
        assert ((await handle.run()).state, "".join(done)) == ("succeeded", "abcab")


@pytest.mark.slow
async def test_sleep_name_can_be_repeated_in_consecutive_gathers(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> list[Any]:
        for _ in range(2):
            await ctx.gather(ctx.sleep("pause", 60), ctx.sleep("other", 30))
        await ctx.sleep("pause", 60)
        return await ctx.gather()

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.run.attempt, len(finished.steps)) == ([], 6, 5)


async def test_asyncio_concurrency_is_allowed_inside_a_step(sqlite_url: str) -> None:
    async def fan_out() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        async with asyncio.TaskGroup() as group:
            for name in "ab":
                group.create_task(note.dispatch(name))

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("fan out", fan_out)
        await ctx.sleep("pause", DAY)

    assert ((await run_to_completion(sqlite_url, handler, note)).run.state, sorted(done)) == ("succeeded", ["a", "b"])


@pytest.mark.slow
@pytest.mark.parametrize(("answer_after", "reminders"), [(2.5, 3), (10, 4)])
async def test_loop_reminds_until_a_message_arrives(sqlite_url: str, answer_after: float, reminders: int) -> None:
    @aj.job("durable:job")
    async def job(ctx: aj.DurableContext) -> None:
        for number in range(4):
            await ctx.dispatch(f"remind {number}", note, "remind")
            if await ctx.wait_for("answer", bool, timeout=3600):
                return

    async with JobHarness(job, note, store=sqlite_url) as harness:
        handle = await job.options(idempotency_key="request-7").dispatch()
        await harness.advance(hours=answer_after)
        with suppress(aj.RunStateConflict):
            await harness.runtime.runs.send(handle.id, "answer", True)
        await harness.advance(days=1)
        assert ((await handle.run()).state, len(done)) == ("succeeded", reminders)


@pytest.mark.slow
async def test_loop_polls_for_a_stop_message_without_suspending(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        for number in range(10):
            if await ctx.wait_for("stop", bool, timeout=0):
                return
            await ctx.step(f"mail {number}", do_slowly, str(number))

    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(5)
        await harness.runtime.runs.send(handle.id, "stop", True)
        await harness.advance(60)
        assert ((await report(handle.id)).outcomes, done) == (["succeeded"], ["0", "1", "2"])


# ctx.branches


async def run_agent(call: Callable[[str], Awaitable[Any]], *turns: list[str]) -> list[Any]:
    """Imitate an agent library, which calls each turn's tools in its own tasks.

    Like such libraries, it cancels the other calls if one fails.
    """
    results: list[Any] = []
    for tools in turns:
        tasks = [asyncio.ensure_future(call(tool)) for tool in tools]
        try:
            results += await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
    return results


async def test_library_runs_steps_and_waits_in_its_own_tasks(every_url: str) -> None:
    @aj.job("durable:job", retry=aj.Retry(2, aj.Fixed(10)))
    async def job(ctx: aj.DurableContext) -> list[Any]:
        async with ctx.branches() as group:

            async def call(tool: str) -> Any:
                if tool == "ask":
                    return await group.run(ctx.wait_for("answer", str))
                return await group.run(ctx.step(tool, flaky if tool == "flaky" else do_slowly, tool))

            results = await run_agent(call, ["search", "flaky"], ["ask", "read"], ["write"])
        return [*results, await ctx.step("after", do, "after")]

    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(days=1)
        assert (await report(handle.id)).outcomes == ["failed", "suspended"]
        await harness.runtime.runs.send(handle.id, "answer", "yes")
        await harness.advance(60)
        assert (await handle.run()).result == ["search", "flaky", "yes", "read", "write", "after"]
    assert done == ["flaky", "search", "flaky", "read", "write", "after"]


async def test_step_finishes_although_the_library_cancels_its_task(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.StepFailed):
            async with ctx.branches() as group:

                async def call(tool: str) -> Any:
                    step = ctx.step(tool, do_slowly, tool) if tool == "charge" else ctx.step(tool, flaky, tool)
                    return await group.run(step)

                await run_agent(call, ["charge", "broken"], ["unreachable"])
        await ctx.step("after", do, "after")
        await ctx.sleep("pause", DAY)

    finished = await run_to_completion(sqlite_url, handler, retry=ONCE)
    assert (finished.run.state, done) == ("succeeded", ["broken", "charge", "after"])


async def test_cancellation_reaches_the_handler_through_the_library(sqlite_url: str) -> None:
    @aj.job("durable:job")
    async def job(ctx: aj.DurableContext) -> None:
        try:
            async with ctx.branches() as group:
                await run_agent(lambda tool: group.run(ctx.wait_for(tool, str)), ["ada", "bob"])
        except aj.RunCanceled:
            await ctx.sleep("pause", 60)
            await ctx.step("clean up", do, "clean up")
            raise

    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        await handle.cancel()
        await harness.advance(120)
        assert ((await handle.run()).state, done) == ("canceled", ["clean up"])


async def test_library_that_swallows_the_suspension_runs_no_further_steps(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async with ctx.branches() as group:

            async def call(tool: str) -> None:
                with suppress(BaseException):
                    await group.run(ctx.sleep(tool, DAY))
                await group.run(ctx.step(tool, do, f"{tool} {ctx.attempt}"))

            await run_agent(call, ["a", "b"])

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, sorted(done)) == ("succeeded", ["a 2", "b 2"])


@pytest.mark.parametrize(
    ("mistake", "advice"), [("bypass", "use ctx.branches()"), ("outlive", "Await all tasks inside the block")]
)
async def test_library_task_must_use_the_open_group(sqlite_url: str, mistake: str, advice: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async with ctx.branches() as group:
            if mistake == "bypass":
                await run_agent(lambda tool: ctx.step(tool, do, tool), ["search"])
        await run_agent(lambda tool: group.run(ctx.step(tool, do, tool)), ["search"])

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.error.name, done) == ("NotDurable", [])
    assert advice in finished.error.message
