"""`max_elapsed` and `deadline` with delays, snoozes, and operator actions."""

from __future__ import annotations

from datetime import timedelta

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness


@aj.job("test:renew", deadline=60)
async def renew(ctx: aj.DurableContext) -> None:
    await ctx.wait_for("paid")


@pytest.mark.slow
@pytest.mark.parametrize("durable", [False, True])
async def test_max_elapsed_counts_only_the_time_spent_retrying(every_url: str, durable: bool) -> None:
    calls = 0

    async def call() -> None:
        nonlocal calls
        calls += 1
        raise aj.Snooze(30) if calls == 2 else ConnectionError

    async def with_step(ctx: aj.DurableContext) -> None:
        await ctx.step("call", call)

    job = aj.job("test:call", retry=aj.Retry(20, aj.Fixed(5), max_elapsed=12))(with_step if durable else call)
    async with JobHarness(job, store=every_url) as harness:
        run = await job.options(delay=30).dispatch()
        await harness.advance(100)
        assert (calls, (await run.run()).state) == (4, "dead_lettered")
        await harness.runtime.runs.retry(run.id)
        await harness.advance(30)
        assert (calls, (await run.run()).state) == (7, "dead_lettered")


@pytest.mark.slow
async def test_retrying_an_overdue_run_restarts_its_deadline(every_url: str) -> None:
    async with JobHarness(renew, store=every_url) as harness:
        run = await renew.dispatch()
        await harness.advance(70)
        await harness.runtime.runs.retry(run.id)
        await harness.advance(59)
        assert (await run.run()).state == "scheduled"
        await harness.advance(2)
        assert (await run.run()).state == "canceled"


async def test_due_time_beyond_the_deadline_is_rejected(sqlite_url: str) -> None:
    with pytest.raises(aj.InvalidOption, match="within its deadline"):
        renew.options(delay=60).envelope()
    async with JobHarness(renew, store=sqlite_url) as harness:
        runtime = harness.runtime
        late = harness.clock.now() + timedelta(seconds=61)
        run = await renew.options(delay=59).dispatch()
        for action in (
            renew.options(run_at=late).dispatch,
            lambda: runtime.dispatch_many([renew.options(run_at=late).envelope()]),
            lambda: run.replay(delay=61),
            lambda: runtime.runs.reschedule(run.id, late),
        ):
            with pytest.raises(aj.InvalidOption, match="within its deadline"):
                await action()
        [(run_id, _)] = (await runtime.runs.reschedule_many(state="scheduled", run_at=late)).failed
        assert run_id == run.id


@aj.job("test:remind")
async def remind() -> None: ...


async def test_chain_that_starts_after_the_deadline_of_a_later_link_is_rejected(sqlite_url: str) -> None:
    async with JobHarness(remind, renew, store=sqlite_url) as harness:
        for first in (remind.options(delay=61), remind.options(run_at=harness.clock.now() + timedelta(seconds=61))):
            with pytest.raises(aj.InvalidOption, match="within its deadline"):
                await aj.chain(first.step(), remind.step(), renew.step()).dispatch()
        await aj.chain(remind.options(delay=59).step(), renew.step()).dispatch()


@pytest.mark.slow
async def test_replay_of_a_canceled_run_keeps_its_due_time(every_url: str) -> None:
    async with JobHarness(remind, store=every_url) as harness:
        runs = harness.runtime.runs
        first, second, _ = [await remind.options(delay=20).dispatch() for _ in range(3)]
        await runs.cancel_many(state="scheduled")
        await harness.advance(10)
        await first.replay(delay=0)
        await second.replay()
        await runs.replay_many(state="canceled")
        for seconds, succeeded in ((9, 1), (2, 3)):
            await harness.advance(seconds)
            assert len(await runs.list(state="succeeded")) == succeeded
