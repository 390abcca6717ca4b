"""The evidence that workers record for and against a run that keeps losing them."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.poison import ISOLATION_SECONDS, TURN_SECONDS
from tests.conftest import MakeRuntime
from tests.support.fleet import Fleet, Host
from tests.support.poison import dispatch_candidate, lose
from tests.support.waiting import TIMEOUT_SECONDS, until
from tests.worker.liveness.test_lost_attempts import echo, hang


async def count_losses(runtime: aj.Runtime, clock: aj.VirtualClock, run_id: str, times: int) -> list[int]:
    """Lose a run's attempts, skipping its delays, and return its count after each loss."""
    counts: list[int] = []
    for _ in range(times):
        await runtime.runs.reschedule_many(run_at=clock.now(), state="retrying")
        await clock.advance(TURN_SECONDS)
        counts.append((await lose(runtime, run_id)).lost_attempts)
        await clock.settle()
    return counts


@aj.job("poison:checkpoint")
async def checkpoint(ctx: aj.JobContext, advances: bool) -> None:
    await ctx.checkpoint(page=0)  # Starting over changes the checkpoint, but only until it has caught up.
    state = {"page": ctx.attempt if advances else 1, "size": 10}
    await ctx.checkpoint(**dict(sorted(state.items(), reverse=ctx.attempt == 1)))
    await asyncio.Event().wait()


@aj.job("poison:step")
async def step(ctx: aj.DurableContext, advances: bool) -> None:
    for number in range(ctx.attempt if advances else 1):
        await ctx.step(f"step {number}", asyncio.sleep, 0)
    await asyncio.Event().wait()


@aj.job("poison:step-checkpoint")
async def step_checkpoint(ctx: aj.DurableContext, advances: bool) -> None:
    async def copy() -> None:
        await ctx.checkpoint(page=0)
        await ctx.checkpoint(page=ctx.attempt if advances else 1)
        await asyncio.Event().wait()

    await ctx.step("copy", copy)


@pytest.mark.slow_variants
@pytest.mark.parametrize("advances", [True, False])
@pytest.mark.parametrize("job", [checkpoint, step, step_checkpoint], ids=["checkpoint", "step", "step checkpoint"])
async def test_only_new_progress_resets_the_count(make_runtime: MakeRuntime, job: Any, advances: bool) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(job, clock=clock, grace=0, encryption=aj.Keys(aj.Keys.generate())) as runtime:
        handle = await job.dispatch(advances)
        assert await count_losses(runtime, clock, handle.id, 2) == [1, 1 if advances else 2]


async def test_step_in_a_transaction_is_progress_even_if_it_never_returns(every_url: str) -> None:
    committed = asyncio.Event()

    @aj.job("poison:book")
    async def book(ctx: aj.DurableContext) -> None:
        async def commit_and_hang() -> None:
            async with runtime.store.engine.begin() as tx:
                await ctx.record_step_in(tx, None)
            committed.set()
            await asyncio.Event().wait()

        await ctx.step("book", commit_and_hang)

    async with Fleet(every_url, book, same_host=True) as fleet:
        runtime = fleet.client
        run_id = await dispatch_candidate(runtime, book.envelope())
        host = await fleet.start()
        await committed.wait()
        host.kill()
        await runtime.diagnose(repair=True)
        assert (await runtime.runs.get(run_id)).lost_attempts == 1


@pytest.mark.slow
async def test_cap_ends_a_loop_until_an_operator_retries(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._model.poison.LIFETIME_LOSS_CAP", 2)
    clock = aj.VirtualClock()
    async with make_runtime(checkpoint, clock=clock, grace=0) as runtime:
        handle = await checkpoint.dispatch(True)
        assert await count_losses(runtime, clock, handle.id, 6) == [1, 1, 2, 3, 4, 5]
        assert (await handle.run()).reason == "poison"
        await runtime.runs.retry(handle.id)
        assert await count_losses(runtime, clock, handle.id, 2) == [1, 1]


async def test_settlement_keeps_the_reset_of_a_def_handler(make_runtime: MakeRuntime) -> None:
    @aj.job("poison:sync")
    def sync(ctx: aj.JobContext) -> None:
        ctx.checkpoint_sync(page=1)
        raise aj.Snooze(3600)

    async with make_runtime(sync) as runtime:
        run_id = await dispatch_candidate(runtime, sync.envelope())
        await until(lambda: runtime.statistics()["default"].performed)
        assert (await runtime.runs.get(run_id)).lost_attempts == 0


@pytest.mark.parametrize(("waited", "losses"), [(ISOLATION_SECONDS - 1, 2), (ISOLATION_SECONDS, 3)])
async def test_waiting_candidate_is_not_charged(make_runtime: MakeRuntime, waited: float, losses: int) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(hang, clock=clock, grace=0) as runtime:
        await hang.dispatch()
        await clock.settle()
        run_id = await dispatch_candidate(runtime, hang.envelope())
        await clock.advance(waited)
        assert (await lose(runtime, run_id)).lost_attempts == losses


async def test_candidate_starts_without_time_passing_once_it_is_alone(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(hang, echo, clock=clock, grace=0) as runtime:
        other = await hang.dispatch()
        await clock.settle()
        run_id = await dispatch_candidate(runtime, echo.envelope(1))
        await clock.settle()
        assert (await runtime.runs.get(run_id)).state is aj.RunState.RUNNING
        await other.cancel()
        await clock.settle()
        assert (await runtime.runs.wait(run_id, timeout=TIMEOUT_SECONDS)).result == 1


@pytest.mark.slow
@pytest.mark.parametrize("refund_crashes", [False, True])
async def test_poison_step_fails_so_that_its_run_can_compensate(every_url: str, refund_crashes: bool) -> None:
    calls: list[str] = []

    async def call(name: str, crashes: bool) -> None:
        calls.append(name)
        if crashes:
            await host.crash()

    @aj.job("poison:order")
    async def order(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", call, "charge", False)
        try:
            await ctx.step("render", call, "render", True)
        except aj.StepFailed:
            await ctx.compensate("refund", call, "refund", refund_crashes)
            raise

    async with Fleet(every_url, order, same_host=True, encryption=aj.Keys(aj.Keys.generate())) as fleet:
        runs = fleet.client.runs
        run_id = (await fleet.client.dispatch(order.envelope())).id
        for _ in range(6):
            await fleet.client.queues.pause("default")
            host = await fleet.start()
            await fleet.client.queues.resume("default")
            await fleet.clock.advance(2)
            await fleet.client.diagnose(repair=True)
            await runs.reschedule_many(state="retrying")
        assert (await runs.get(run_id)).reason == ("poison" if refund_crashes else "exhausted")
    assert calls == ["charge", *["render"] * 5, "refund"]


async def test_message_does_not_skip_the_delay(make_runtime: MakeRuntime) -> None:
    @aj.job("poison:listen")
    async def listen(ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.wait_for("stop", bool), ctx.step("work", asyncio.Event().wait))

    clock = aj.VirtualClock()
    async with make_runtime(listen, clock=clock, grace=0) as runtime:
        run_id = await dispatch_candidate(runtime, listen.envelope())
        await clock.settle()
        await lose(runtime, run_id)
        await runtime.runs.send(run_id, "stop", True)
        assert (await runtime.runs.get(run_id)).available_at == clock.now() + timedelta(minutes=5)


async def test_snoozing_candidate_keeps_its_count_but_is_isolated_only_once(make_runtime: MakeRuntime) -> None:
    @aj.job("poison:poll")
    async def poll() -> None:
        raise aj.Snooze(1)

    clock = aj.VirtualClock()
    async with make_runtime(poll, hang, clock=clock, grace=0) as runtime:
        run_id = await dispatch_candidate(runtime, poll.envelope())
        await clock.settle()
        await hang.dispatch()
        await clock.advance(1.5)
        run = await runtime.runs.get(run_id)
    assert (run.state, run.attempt, run.lost_attempts) == (aj.RunState.SCHEDULED, 2, 2)


async def test_candidates_that_have_snoozed_run_concurrently(make_runtime: MakeRuntime) -> None:
    @aj.job("poison:resume")
    async def resume(ctx: aj.JobContext) -> None:
        if ctx.attempt == 1:
            raise aj.Snooze(10)
        await asyncio.Event().wait()

    clock = aj.VirtualClock()
    async with make_runtime(resume, clock=clock, grace=0) as runtime:
        for _ in range(3):
            await dispatch_candidate(runtime, resume.envelope())
        await clock.advance(12)
        assert runtime.statistics()["default"].busy == 3


@pytest.mark.slow
async def test_poison_run_kills_three_workers_at_first_and_two_later(sqlite_url: str) -> None:
    minutes: list[float] = []

    @aj.job("poison:crash")
    async def crash(ctx: aj.JobContext[Host]) -> None:
        minutes.append(ctx.app.clock.monotonic() // 60)
        await ctx.app.crash()

    async with Fleet(sqlite_url, crash, same_host=True, lease=3) as fleet:
        handle = await fleet.client.dispatch(crash)
        for seconds in (5, 5, 5, 310, 3610, 5):
            await fleet.start()
            await fleet.clock.advance(seconds)
        assert (minutes, (await handle.run()).reason) == ([0, 0, 0, 5, 65], "poison")


@pytest.mark.slow
async def test_outage_neither_charges_a_run_nor_resets_its_count(sqlite_url: str) -> None:
    async with Fleet(sqlite_url, hang) as fleet:
        run_id = await dispatch_candidate(fleet.client, hang.envelope())
        host = await fleet.start()
        host.disconnect()
        await fleet.clock.advance(20)
        host.reconnect()
        await fleet.clock.advance(20)
        run = await fleet.client.runs.get(run_id)
        assert (run.attempt, run.lost_attempts) == (2, 2)
