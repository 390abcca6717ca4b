"""Retries, replays, and reschedules respect what a durable run has recorded."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import anyio
import pytest

import actorjobs as aj
from actorjobs._store.context import delete_runs
from actorjobs.testing.harness import JobHarness
from tests.durable.effects import DAY, ONCE, Declined, define, do, do_slowly, done, flaky, hang, run_to_completion

down: set[str] = set()
keys: set[str] = set()


async def call(effect: str) -> None:
    """Call a service that deduplicates by idempotency key."""
    key = aj.current_context().idempotency_key
    if f"slow {effect}" in down:
        await asyncio.Event().wait()
    if effect in down:
        raise ConnectionError(f"Cannot {effect}.")
    if key not in keys:
        keys.add(key)
        done.append(effect)


@aj.job("recovery:pack", retry=ONCE)
async def pack() -> None:
    await call("pack")


@aj.job("recovery:saga", retry=ONCE)
async def saga(ctx: aj.DurableContext) -> None:
    await ctx.step("charge", call, "charge")
    try:
        await ctx.wait_for(await ctx.dispatch("pack", pack))
        if "bug" in down:
            raise KeyError("carrier")
        await ctx.step("ship", call, "ship")
    except Exception:
        await ctx.step("refund", call, "refund")
        raise


@aj.job("recovery:fallback", retry=ONCE)
async def fallback(ctx: aj.DurableContext) -> None:
    await ctx.step("charge", call, "charge")
    try:
        await ctx.step("email", call, "email")
    except aj.StepFailed:
        await ctx.step("text", call, "text")
    if "bug" in down:
        raise KeyError("carrier")
    if "stop" not in down:
        await ctx.step("ship", call, "ship")


@aj.job("recovery:parent", retry=ONCE)
async def parent(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("order", saga))


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    keys.clear()
    async with JobHarness(saga, pack, fallback, parent, store=every_url) as harness:
        yield harness


async def perform(harness: JobHarness, action: Any, *outages: str) -> Any:
    """Await an action, and let its runs finish while these services are down."""
    down.clear()
    down.update(outages)
    result = await action
    await harness.advance(5)
    return result


UNDONE = ["charge", "pack", "refund"]
SHIPPED = ["charge", "pack", "ship"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("cause", ["bug", "ship"])
async def test_compensated_run_can_only_start_over(harness: JobHarness, cause: str) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, saga.options(idempotency_key="7").dispatch(), cause)
    for action, from_step in ((runs.retry, None), (runs.retry, "charge"), (runs.replay, "pack")):
        with pytest.raises(aj.RunStateConflict, match="compensat"):
            await action(run.id, from_step=from_step)
    assert len((await runs.retry_many(job=saga.name)).failed) == 1
    assert "runs retry" not in str((await runs.explain(run.id)).reasons)
    assert "individually" in (await runs.replay_many(job=saga.name)).failed[0][1]
    assert (await runs.delete_many(job=saga.name)).skipped == 1
    await perform(harness, runs.replay(run.id))
    assert done == UNDONE + SHIPPED
    assert (await saga.options(idempotency_key="7").dispatch()).id == (await run.run()).replayed_as


@pytest.mark.slow
@pytest.mark.parametrize("how", ["replay", "from the first step", "dispatch"])
async def test_keys_change_after_each_compensation_and_only_then(harness: JobHarness, how: str) -> None:
    keyed = saga.options(idempotency_key="7", on_failed_key="new")
    runs = harness.runtime.runs
    first = await perform(harness, keyed.dispatch(), "charge")
    for outage in ("ship", "charge", "ship", ""):
        from_step = None if how == "replay" else "charge"
        action = keyed.dispatch() if how == "dispatch" else runs.replay(first.id, from_step=from_step)
        await perform(harness, action, outage)
    await perform(harness, runs.replay(first.id))
    assert done == UNDONE * 2 + SHIPPED


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["bug", "ship"])
@pytest.mark.parametrize("outage", ["refund", "slow refund"])
async def test_unfinished_compensation_can_only_be_finished(harness: JobHarness, cause: str, outage: str) -> None:
    keyed = saga.options(idempotency_key="7", on_failed_key="new")
    runs = harness.runtime.runs
    run = await perform(harness, keyed.dispatch(), cause, outage)
    await perform(harness, runs.cancel(run.id, force=True))
    for action in (runs.replay(run.id), runs.retry(run.id, from_step="pack"), keyed.dispatch()):
        with pytest.raises(aj.RunStateConflict, match="unfinished"):
            await action
    assert len((await runs.replay_many(job=saga.name, state=(await run.run()).state)).failed) == 1
    await perform(harness, runs.retry(run.id, from_step="refund"), "refund")
    await perform(harness, runs.retry(run.id))
    await perform(harness, runs.replay(run.id))
    assert done == UNDONE + SHIPPED


@pytest.mark.slow
@pytest.mark.parametrize("how", ["retry", "replay"])
@pytest.mark.parametrize("cause", ["bug", "ship", "slow ship"])
async def test_fallback_is_not_a_compensation(harness: JobHarness, cause: str, how: str) -> None:
    run = await perform(harness, fallback.dispatch(), "email", cause)
    await perform(harness, run.cancel(force=True))
    await perform(harness, getattr(harness.runtime.runs, how)(run.id), "email")
    assert done == ["charge", "text", "ship"]


@pytest.mark.slow
async def test_run_that_returned_after_a_possible_compensation_is_not_replayed(harness: JobHarness) -> None:
    run = await perform(harness, fallback.dispatch(), "email", "stop")
    with pytest.raises(aj.RunStateConflict, match="may have undone"):
        await harness.runtime.runs.replay(run.id)


@pytest.mark.slow
async def test_parent_continues_once_its_compensated_child_is_replayed(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, parent.dispatch(), "ship")
    assert "Cannot ship." in (await run.run()).errors[-1].message
    for action in (runs.retry(run.id), runs.retry(run.id, from_step="order"), runs.replay(run.id)):
        with pytest.raises(aj.RunStateConflict, match="that run, and then retry"):
            await action
    [child] = await runs.list(job=saga.name)
    await perform(harness, runs.replay(child.id))
    await perform(harness, runs.retry(run.id))
    assert ((await run.run()).state, done) == ("succeeded", UNDONE + SHIPPED)


@pytest.mark.slow
async def test_parent_of_a_deleted_child_is_retried_from_its_dispatch(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, parent.dispatch(), "charge")
    [child] = await runs.list(job=saga.name)
    async with harness.runtime.store.engine.begin() as connection:  # Unlike an erasure, `runs.delete` spares it.
        await connection.run_sync(delete_runs, [child.id])
    with pytest.raises(aj.RunStateConflict, match="from the step that dispatched it"):
        await runs.retry(run.id)
    await perform(harness, runs.retry(run.id, from_step="order"))
    assert done == SHIPPED


async def wrap_failure(ctx: aj.DurableContext) -> None:
    try:
        await ctx.options(retry=ONCE).step("send", flaky, "send")
    except aj.StepFailed as error:
        raise aj.RetryLater(5) from error


async def reject_timeout(ctx: aj.DurableContext) -> None:
    if await ctx.wait_for("approval", timeout=5) is None:
        raise Declined


@pytest.mark.slow_variants
@pytest.mark.parametrize("handler", [wrap_failure, reject_timeout])
async def test_no_retry_merely_replays_a_recorded_failure(sqlite_url: str, handler: Any) -> None:
    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        runs = harness.runtime.runs
        run = await job.dispatch()
        await harness.advance(40)
        assert ((await run.run()).state, (await run.run()).failures) == ("dead_lettered", 1)
        await runs.send(run.id, "approval", True)
        assert "It has 1 unread message: 'approval'." in (await runs.explain(run.id)).reasons
        await perform(harness, runs.retry_many(job=job.name))
        assert (await run.run()).state == "succeeded"


@pytest.mark.slow_variants
@pytest.mark.parametrize("bulk", [True, False])
async def test_skipping_a_backoff_ends_no_sleep(every_url: str, bulk: bool) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.step("welcome", flaky, "welcome"), ctx.sleep("trial", DAY))
        await ctx.step("charge", do, "charge")

    job = define(handler, retry=aj.Retry(2, aj.Fixed(600)))
    past = datetime(2000, 1, 1, tzinfo=UTC)
    async with JobHarness(job, store=every_url) as harness:
        runs = harness.runtime.runs
        run = await perform(harness, job.dispatch())
        await perform(harness, runs.reschedule_many(job=job.name) if bulk else runs.reschedule(run.id, past))
        assert done == ["welcome"] * 2
        await perform(harness, runs.reschedule(run.id, past))
        assert done[2:] == ["charge"]


@pytest.mark.slow
@pytest.mark.parametrize(("hangs", "state"), [(False, "succeeded"), (True, "dead_lettered")])
async def test_timeout_of_a_step_waits_for_a_shield(sqlite_url: str, hangs: bool, state: str) -> None:
    async def transfer() -> None:
        with anyio.CancelScope(shield=True):
            await do_slowly("transfer", 4)
        await (hang if hangs else do)("after")

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("transfer", transfer)

    finished = await run_to_completion(sqlite_url, handler, timeout=2, retry=ONCE)
    assert (finished.run.state, finished.run.attempt, done) == (state, 1, ["transfer", "after"])


async def test_step_in_a_task_that_is_never_awaited_is_refused(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        asyncio.ensure_future(ctx.step("mail", do, "mail"))  # noqa: RUF006

    assert ((await run_to_completion(sqlite_url, handler)).error.name, done) == ("NotDurable", [])
