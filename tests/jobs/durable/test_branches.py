"""The branches of a handler, and the conditions under which its run is suspended."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import actorjobs as aj
from actorjobs._jobs.durable.branches import POLL_SECONDS, STAY_SECONDS
from actorjobs._model.run import Outcome
from actorjobs.errors import StoreUnavailable
from tests.jobs.durable.support import Attempt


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
