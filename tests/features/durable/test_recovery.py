"""Retries, replays, and reschedules respect what a durable run has recorded."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import anyio
import pytest

import actorjobs as aj
from actorjobs._store.context import delete_runs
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
    run_to_completion,
)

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
        await ctx.compensate("refund", call, "refund")
        raise


@aj.job("recovery:fallback", retry=ONCE)
async def fallback(ctx: aj.DurableContext) -> None:
    await ctx.step("charge", call, "charge")
    try:
        await ctx.step("email", call, "email")
    except aj.StepFailed:
        await ctx.compensate("text", call, "text")
    if "bug" in down:
        raise KeyError("carrier")
    if "stop" not in down:
        await ctx.step("ship", call, "ship")


@aj.job("recovery:parent", retry=ONCE)
async def parent(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("order", saga))


@aj.job("recovery:grandparent", retry=ONCE)
async def grandparent(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("parent", parent))


async def dispatch_pack(key: str | None) -> None:
    await pack.options(idempotency_key=key).dispatch()


@aj.job("recovery:best_effort", retry=ONCE)
async def best_effort(ctx: aj.DurableContext, how: str) -> None:
    try:
        await ctx.step("ship", call, "ship")
    except aj.StepFailed:
        if how == "step":
            with suppress(aj.StepFailed):
                await ctx.compensate("undo", call, "pack")
        else:
            await ctx.compensate("undo", dispatch_pack, "7" if how == "keyed child" else None)
        raise


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    keys.clear()
    async with JobHarness(saga, pack, fallback, parent, grandparent, best_effort, store=every_url) as harness:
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
    for from_step in (None, "charge"):
        with pytest.raises(aj.RunStateConflict, match="compensat"):
            await runs.retry(run.id, from_step=from_step)
    assert len((await runs.retry_many(job=saga.name)).failed) == 1
    assert "runs retry" not in str((await runs.explain(run.id)).reasons)
    assert "individually" in (await runs.replay_many(job=saga.name)).failed[0][1]
    with pytest.raises(aj.RunStateConflict, match="individually"):
        await saga.options(idempotency_key="7", on_failed_key="new").dispatch()
    assert (await runs.delete_many(job=saga.name)).skipped == 1
    await perform(harness, runs.replay(run.id))
    assert done == UNDONE + SHIPPED
    assert (await saga.options(idempotency_key="7").dispatch()).id == (await run.run()).replayed_as


@pytest.mark.slow
async def test_keys_change_after_each_compensation_and_only_then(harness: JobHarness) -> None:
    keyed = saga.options(idempotency_key="7", on_failed_key="new")
    runs = harness.runtime.runs
    run = await perform(harness, keyed.dispatch(), "charge")
    for outage in ("ship", "charge", "ship", ""):
        run = await perform(harness, runs.replay(run.id), outage)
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


@pytest.mark.slow_variants
@pytest.mark.parametrize("cause", ["bug", "ship", "slow ship"])
async def test_run_continues_after_its_compensation(harness: JobHarness, cause: str) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, fallback.dispatch(), "email", cause)
    await perform(harness, run.cancel(force=True))
    with pytest.raises(aj.RunStateConflict, match="has compensated"):
        await runs.retry(run.id, from_step="email")
    await perform(harness, runs.retry(run.id, from_step=None if cause == "ship" else "text"))
    assert done == ["charge", "text", "ship"]


@pytest.mark.slow
async def test_replay_of_a_run_that_returned_after_a_compensation_starts_over(harness: JobHarness) -> None:
    run = await perform(harness, fallback.dispatch(), "email", "stop")
    await perform(harness, run.replay(again=True))
    assert done == ["charge", "text", "charge", "email", "ship"]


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
    with pytest.raises(aj.RunStateConflict, match="from the step that dispatched that run"):
        await runs.retry(run.id)
    await perform(harness, runs.retry(run.id, from_step="order"))
    assert done == SHIPPED


@pytest.mark.slow
async def test_forced_retry_keeps_the_keys_and_is_audited(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, saga.dispatch(), "ship", "refund")
    await perform(harness, runs.retry(run.id, force=True), "refund")  # Without a step, it only resumes the refund.
    assert ((await run.run()).state, done) == ("dead_lettered", ["charge", "pack"])
    await perform(harness, runs.retry(run.id, from_step="charge", force=True))
    assert ((await run.run()).state, done) == ("succeeded", SHIPPED)
    assert any("from step 'charge' by force" in entry.target for entry in await harness.runtime.audit.list())


@pytest.mark.slow
async def test_failed_compensation_is_dismissed_only_by_force(harness: JobHarness) -> None:
    run = await perform(harness, saga.dispatch(), "ship", "refund")
    await perform(harness, run.cancel(), "refund")
    assert (await run.run()).state == "dead_lettered"
    assert (await perform(harness, run.cancel(force=True))).state == "canceled"
    assert done == ["charge", "pack"]


async def test_compensation_restricts_ancestors_and_descendants(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, grandparent.dispatch(), "pack")
    [child] = await runs.list(job=pack.name)
    for action in (
        runs.retry(child.id),
        runs.replay(child.id),
        runs.replay(run.id),
        runs.retry(run.id, from_step="parent"),
    ):
        with pytest.raises(aj.RunStateConflict, match="Recover that run"):
            await action
    for bulk in (runs.retry_many, runs.replay_many):
        assert len((await bulk(state="dead_lettered")).failed) == 4
    assert "`runs" not in str((await runs.explain(child.id)).reasons)


@pytest.mark.slow_variants
@pytest.mark.parametrize("how", ["step", "child", "keyed child"])
async def test_ignored_failure_of_a_compensation_can_be_retried(harness: JobHarness, how: str) -> None:
    runs = harness.runtime.runs
    run = await perform(harness, best_effort.dispatch(how), "ship", "pack")
    with pytest.raises(aj.RunStateConflict, match=r"unfinished|incomplete"):
        await runs.replay(run.id)
    await perform(harness, runs.replay_many(state="dead_lettered"), "pack")
    await perform(harness, runs.retry_many(state="dead_lettered"))
    assert done == ["pack"]
    assert "It has compensated" in str((await runs.explain(run.id)).reasons)


@pytest.mark.parametrize("ships", [True, False])
async def test_resumed_run_bypasses_a_compensation_only_by_force(sqlite_url: str, ships: bool) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await flaky("check")
            if ships:
                await ctx.step("ship", do, "ship")
        except OSError:
            await ctx.compensate("refund", do, "refund")
        await ctx.sleep("survey", 4)

    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        run = await perform(harness, job.dispatch())
        assert ((await run.run()).state, "ship" in done) == ("dead_lettered", False)
        await perform(harness, harness.runtime.runs.retry(run.id, from_step="sleep(survey)", force=True))
        assert ((await run.run()).state, "ship" in done) == ("succeeded", ships)


async def refund_after_timeout(ctx: aj.DurableContext) -> None:
    if await ctx.wait_for("approval", timeout=1) is None:
        await ctx.compensate("refund", do, "refund")
        raise aj.Fail("not approved")


class OutOfStock(KeyError):
    pass


async def refund_and_translate(ctx: aj.DurableContext) -> None:
    try:
        await ctx.step("ship", do, "ship", aj.Fail("out of stock"))
    except aj.StepFailed:
        await ctx.compensate("refund", do, "refund")
        raise OutOfStock from None


@pytest.mark.slow
@pytest.mark.parametrize("handler", [refund_after_timeout, refund_and_translate])
async def test_explain_offers_no_retry_that_would_call_nothing(sqlite_url: str, handler: Any) -> None:
    job = define(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        run = await perform(harness, job.dispatch())
        explanation = await harness.runtime.runs.explain(run.id)
        assert (explanation.run.state, "runs retry" in str(explanation.reasons)) == ("dead_lettered", False)


async def wrap_failure(ctx: aj.DurableContext) -> None:
    try:
        await ctx.options(retry=ONCE).step("send", flaky, "send")
    except aj.StepFailed as error:
        raise aj.RetryLater(5) from error


async def reject_timeout(ctx: aj.DurableContext) -> None:
    if await ctx.wait_for("approval", timeout=5) is None:
        raise Declined


@pytest.mark.slow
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


@pytest.mark.slow_variants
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


@pytest.mark.slow
async def test_compensated_replay_is_not_deleted(harness: JobHarness) -> None:
    run = await perform(harness, saga.dispatch(), "ship")
    replay = await perform(harness, run.replay(), "ship")
    with pytest.raises(aj.RunStateConflict, match="compensated"):
        await harness.runtime.runs.delete(replay.id)


async def test_sleep_after_a_failure_does_not_cause_empty_retries(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.StepFailed):
            await ctx.options(retry=ONCE).step("parse", int, "no number")
        await ctx.sleep("cool down", 1)
        raise aj.RetryLater(1)

    run = (await run_to_completion(sqlite_url, handler, retry=aj.Retry(4))).run
    assert (run.state, run.failures) == ("dead_lettered", 1)


@pytest.mark.slow
async def test_refund_after_the_except_block_forbids_a_retry(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.StepFailed):
            await ctx.step("parse", int, "no number")
        await ctx.compensate("refund", do, "refund")
        raise aj.Fail("Refunded.")

    run = (await run_to_completion(sqlite_url, handler, retry=ONCE)).run
    async with aj.Runtime(store=sqlite_url).client() as client:
        with pytest.raises(aj.RunStateConflict, match="has compensated"):
            await client.runs.retry(run.id)


@pytest.mark.slow
async def test_run_that_only_sent_an_alert_can_be_retried(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            await ctx.step("ship", flaky, "ship")
        except aj.StepFailed:
            await ctx.step("alert", do, "alert")
            raise

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=sqlite_url) as harness:
        runs = harness.runtime.runs
        run = await perform(harness, job.dispatch())
        assert "1 plain step after a failure: 'alert'" in " ".join((await runs.explain(run.id)).reasons)
        await perform(harness, runs.retry_many(job=job.name))
        assert ((await run.run()).state, done) == ("succeeded", ["charge", "ship", "alert", "ship"])


@pytest.mark.slow
async def test_retry_repeats_a_failed_fallback_but_not_its_cause(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("email", flaky, "email")
        except aj.StepFailed:
            await ctx.step("text", flaky, "text")

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=sqlite_url) as harness:
        run = await perform(harness, job.dispatch())
        await perform(harness, harness.runtime.runs.retry(run.id))
        assert ((await run.run()).state, done) == ("succeeded", ["email", "text", "text"])


@pytest.mark.slow
async def test_cleanup_of_an_earlier_failure_does_not_exempt_a_step_from_cancellation(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("ship", flaky, "ship", 3)
        finally:
            await ctx.step("clean up", do, "clean up")

    job = define(handler, retry=aj.Retry(2, aj.Fixed(60)))
    async with JobHarness(job, store=sqlite_url) as harness:
        run = await job.dispatch()
        await harness.advance(100)
        await perform(harness, harness.runtime.runs.retry(run.id))
        await perform(harness, run.cancel())
        assert ((await run.run()).state, done.count("ship")) == ("canceled", 3)


@pytest.mark.slow
@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize("method", ["step", "compensate"])
async def test_only_a_later_compensation_forbids_the_retry_of_a_child(
    sqlite_url: str, method: str, keyed: bool
) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("earlier", dispatch_pack, "earlier" if keyed else None)
        await ctx.sleep("pause", 1)
        try:
            await ctx.step("email", flaky, "email")
        except aj.StepFailed:
            await getattr(ctx, method)("text", do, "text")
        await ctx.sleep("pause", 1)
        await ctx.step("later", dispatch_pack, "later" if keyed else None)

    job = define(handler, retry=ONCE)
    async with JobHarness(job, pack, store=sqlite_url) as harness:
        runs = harness.runtime.runs
        await perform(harness, job.dispatch(), "pack")
        await perform(harness, runs.retry_many(job=pack.name))
        later, earlier = await runs.list(job=pack.name)
        assert (earlier.state, later.state) == ("succeeded" if method == "step" else "dead_lettered", "succeeded")


@pytest.mark.slow_variants
@pytest.mark.parametrize(("tries", "has_own_compensation"), [(1, False), (2, False), (1, True)])
async def test_compensation_forbids_a_retry_in_a_sibling_branch(
    sqlite_url: str, tries: int, has_own_compensation: bool
) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def ship() -> None:
            if has_own_compensation:
                await ctx.compensate("release", do, "release")
            await ctx.options(retry=aj.Retry(tries, aj.Fixed(3))).step("ship", flaky, "ship", tries)

        async def refund() -> None:
            await ctx.sleep("pause", 1)
            await ctx.compensate("refund", do, "refund")

        await ctx.gather(ship(), refund())

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=sqlite_url) as harness:
        runs = harness.runtime.runs
        run = await perform(harness, job.dispatch())
        for from_step in (None, "ship"):
            with pytest.raises(aj.RunStateConflict, match="has compensated"):
                await runs.retry(run.id, from_step=from_step)
        await perform(harness, runs.retry(run.id, from_step="refund"))
        assert done.count("ship") == tries
        await perform(harness, runs.retry(run.id, from_step="ship", force=True))
        assert (await run.run()).state == "succeeded"


@pytest.mark.slow
@pytest.mark.parametrize("alert_failures", [0, 1])
async def test_explain_shows_how_to_repeat_a_caught_failure(sqlite_url: str, alert_failures: int) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", do, "charge")
        try:
            await ctx.step("ship it", flaky, "ship")
        except aj.StepFailed:
            await ctx.step("log", do, "log")
            await ctx.step("alert", flaky, "alert", alert_failures)
        else:
            return
        raise Declined

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=sqlite_url) as harness:
        runs = harness.runtime.runs
        run = await perform(harness, job.dispatch())
        reasons = " ".join((await runs.explain(run.id)).reasons)
        assert "2 plain steps after a failure: 'log', 'alert'" in reasons
        assert "`runs retry --from-step 'ship it'`" in reasons
        await perform(harness, runs.retry(run.id, from_step="ship it"))
        assert (await run.run()).state == "succeeded"


async def test_compensation_that_returns_a_handle_is_advised_to_return_its_id(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.compensate("undo", pack.dispatch)

    message = (await run_to_completion(sqlite_url, handler, pack)).error.message
    assert "a function that returns the run's ID" in message
    assert "ctx.dispatch" not in message


@pytest.mark.slow
async def test_steps_keep_their_keys_after_shielded_cleanup(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", call, "charge")
        try:
            await ctx.step("ship", call, "ship")
        finally:
            await ctx.options(shield=True).step("clean", do, "clean")

    job = define(handler, retry=ONCE)
    async with JobHarness(job, store=sqlite_url) as harness:
        run = await perform(harness, job.dispatch(), "ship")
        await perform(harness, harness.runtime.runs.retry(run.id, from_step="charge"))
        assert done == ["charge", "clean", "ship", "clean"]
