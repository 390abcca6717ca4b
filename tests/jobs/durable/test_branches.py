"""The branches of a handler, and the conditions under which its run is suspended."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock

import actorjobs as aj
from actorjobs._jobs.durable.branches import POLL_SECONDS, STAY_SECONDS, Blocker
from actorjobs._model.run import Outcome
from actorjobs.errors import StoreUnavailable
from tests.jobs.durable.support import Attempt, assert_refused, at, throw


async def test_each_fork_has_its_own_paths_and_only_a_long_sleep_suspends() -> None:
    attempt = Attempt()

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.gather(attempt.step("a"), ctx.sleep("short", STAY_SECONDS))
        await ctx.gather(ctx.gather(attempt.step("b")), ctx.sleep("long", STAY_SECONDS + 1))

    assert (await attempt.run(handler)).delay == STAY_SECONDS + 1
    branches = {name: entry.branch for name, entry in attempt.entries.items()}
    assert branches == {"a": "1.0/", "sleep(short)": "1.1/", "b": "2.0/1.0/", "sleep(long)": "2.1/"}


async def test_wait_is_polled_while_another_branch_works() -> None:
    attempt = Attempt()
    attempt.poll = AsyncMock(side_effect=[StoreUnavailable("Down."), [], ["wait_for(m)"]])
    received = asyncio.Event()

    async def work() -> None:
        attempt.deliver("m", "1")
        await received.wait()

    async def receive(ctx: aj.DurableContext) -> None:
        await ctx.wait_for("m")
        received.set()

    result = await attempt.run(lambda ctx: ctx.gather(receive(ctx), ctx.step("work", work)))
    assert (result.outcome, attempt.clock.monotonic() // POLL_SECONDS) == (Outcome.SUCCEEDED, 3)


async def test_library_has_time_to_add_a_branch_before_the_run_is_suspended() -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async with ctx.branches() as group:
            await group.run(ctx.sleep("a", 100))

    assert (await Attempt().run(handler)).delay == 100 - STAY_SECONDS


async def test_interruption_cancels_the_steps_of_other_branches() -> None:
    attempt = Attempt()

    async def work() -> None:
        try:
            await attempt.clock.sleep(100)
        finally:
            attempt.effects.append("stopped")

    async def lose() -> None:
        attempt.journal.lose()

    result = await attempt.run(lambda ctx: ctx.gather(ctx.step("work", work), ctx.step("lose", lose)))
    assert (result.outcome, attempt.effects) == (Outcome.INTERRUPTED, ["stopped"])


async def test_drained_branch_is_not_woken_by_its_timer() -> None:
    attempt = Attempt()
    scheduler = attempt.journal.scheduler
    scheduler.adjust(2)
    drained = asyncio.create_task(scheduler.park(Blocker("a", at(1), is_drained=True)))
    sleeping = asyncio.create_task(scheduler.park(Blocker("b", at(2))))
    await asyncio.sleep(0)
    await attempt.clock.advance(2)
    await sleeping
    assert not drained.done()
    scheduler.wake_all()
    await drained


async def test_cancellation_in_a_branch_precedes_other_errors_and_is_received_once() -> None:
    attempt = Attempt(is_canceled=True)

    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.RunCanceled):
            await ctx.gather(throw(KeyError()), attempt.step("ship"))
        await ctx.gather(attempt.step("alert"))

    await attempt.run(handler)
    assert attempt.states == {"ship": "canceled", "alert": "done"}


async def test_failed_compensation_precedes_the_cancellation_of_another_branch() -> None:
    attempt = Attempt(is_canceled=True)

    async def undo() -> None:
        with suppress(aj.RunCanceled):
            await attempt.step("pack")
        await attempt.ctx.compensate("refund", throw, aj.Fail("Declined."))

    result = await attempt.run(lambda ctx: ctx.gather(attempt.step("ship"), undo()))
    assert (result.permanent, attempt.roles["refund"]) == (True, "raised")


async def test_closed_group_runs_no_branch() -> None:
    attempt = Attempt()

    async def handler(ctx: aj.DurableContext) -> None:
        async with ctx.branches() as group:
            await group.run(attempt.step("a"))
        await group.run(attempt.step("b"))

    assert_refused(await attempt.run(handler), "outlived its ctx.branches() block")
    assert attempt.effects == ["a"]
