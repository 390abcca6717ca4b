"""Delete and reschedule runs without starting the work that waits for them."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest

import actorjobs as aj
from tests.features.recovery.shop import (
    Shop,
    charge,
    effects,
    failing,
    price,
)


async def start_order(shop: Shop, *, failing_item: str = "a") -> aj.RunHandle[Any]:
    """Start a nested batch with a callback, and return a run that waits for the outer batch."""
    failing.add(failing_item)
    async with shop.runtime.batch("orders") as outer, outer.batch("order", then=charge.envelope("ship")) as inner:
        for item in "ab":
            await inner.dispatch(charge, item)
    return await shop.fail(charge.options(after=outer).dispatch("report"))


@pytest.mark.slow_variants
@pytest.mark.parametrize(("item", "in_bulk"), [("a", True), ("ship", False), ("ship", True)])
async def test_deleted_failure_cancels_the_runs_that_wait_for_its_batch(shop: Shop, item: str, in_bulk: bool) -> None:
    report = await start_order(shop, failing_item=item)
    await (shop.runs.delete_many(state="dead_lettered") if in_bulk else shop.runs.delete((await shop.find(item)).id))
    await shop.work()
    for batch in await shop.runtime.batches.list():
        await shop.runtime.batches.retry(batch.id)
    await shop.work()
    assert await shop.state(report) == "canceled"
    assert "ship" not in effects
    assert "report" not in effects


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["dead letter", "waiting", "adopted"])
async def test_member_is_not_deleted_by_id_while_its_batch_can_succeed(shop: Shop, kind: str) -> None:
    member = charge.options(idempotency_key="a", delay=0 if kind == "dead letter" else 60)
    if kind == "adopted":
        await member.dispatch("a")
    async with shop.runtime.batch("order", then=charge.envelope("ship")) as batch:
        handle = await shop.fail(batch.dispatch(member, "a"), "a")
    await shop.work()
    with pytest.raises(aj.RunStateConflict, match=f"`runs delete {handle.id} --force`.*`batches cancel {batch.id}`"):
        await shop.runs.delete(handle.id)
    await shop.runtime.batches.retry(batch.id)
    await shop.work(60)
    assert effects == ["a", "ship"]


async def test_member_is_deleted_once_the_outermost_batch_is_canceled(shop: Shop) -> None:
    report = await start_order(shop)
    member = await shop.find("a")
    [outer] = await shop.runtime.batches.list(name="orders")
    with pytest.raises(aj.RunStateConflict, match=f"use `batches cancel {outer.id}`, and then delete"):
        await shop.runs.delete(member.id)
    await shop.runtime.batches.cancel(outer.id)
    await shop.runs.delete(member.id)
    await shop.work()
    assert (effects, await shop.state(report)) == (["b"], "canceled")


async def test_runs_that_no_batch_needs_are_deleted_by_id(shop: Shop) -> None:
    failing.update("abc")
    async with shop.runtime.batch("order") as batch:
        superseded, _, last, succeeded = [await batch.dispatch(charge, item) for item in "abcd"]
    await shop.work()
    await superseded.replay()
    await shop.runs.delete(superseded.id)
    await shop.runs.delete(succeeded.id)
    await shop.runs.delete_many(payload={"item": "b"})
    await shop.runs.delete(last.id)  # The batch is already lost.
    assert [run.payload["item"] for run in await shop.runs.list()] == ["a"]


async def test_bulk_deletion_counts_the_batches_that_it_ends(shop: Shop) -> None:
    await start_order(shop)
    async with shop.runtime.batch("unaffected") as batch:
        await batch.dispatch(charge, "c")
    await shop.work()
    assert (await shop.runs.delete_many(state="succeeded", dry_run=True)).notes == ()
    assert (await shop.runs.delete_many(state="succeeded")).notes == ()
    [note] = (await shop.runs.delete_many(everything=True, dry_run=True)).notes
    assert "can keep 2 batches from ever succeeding" in note
    [note] = (await shop.runs.delete_many(everything=True)).notes
    assert "keeps 2 batches from ever succeeding" in note


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["leave", "cancel", "retry"])
async def test_failed_alert_does_not_keep_a_recovered_batch_failed(shop: Shop, command: str) -> None:
    failing.update(("a", "alert"))
    async with shop.runtime.batch("order", catch=charge.envelope("alert"), finally_=charge.envelope("end")) as batch:
        member = await batch.dispatch(charge, "a")
    await shop.fail(charge.options(after=batch).dispatch("report"))
    alert = await shop.find("alert")
    if command == "cancel":
        await shop.runs.cancel(alert.id)
    await shop.runs.retry(member.id)
    await shop.work()
    assert effects == ["end", "a", "end", "report"]
    if command == "retry":
        await shop.runtime.queues.pause("default")
        await shop.work()
        await shop.runs.retry(alert.id)
        await shop.runtime.store.retention.purge({aj.RunState.SUCCEEDED: 1}, 100)
        await shop.runtime.queues.resume("default")
        await shop.work()
        assert effects[4:] == ["alert"]


async def test_forced_deletion_continues_the_batch(shop: Shop) -> None:
    await start_order(shop)
    await shop.runs.delete((await shop.find("a")).id, force=True)
    await shop.work()
    assert effects == ["b", "ship", "report"]
    [target] = await shop.audited("delete")
    assert target.endswith(" by force")


async def test_batch_recovers_after_its_failed_alert_is_deleted(shop: Shop) -> None:
    failing.update({"a", "alert"})
    async with shop.runtime.batch("order", then=charge.envelope("ship"), catch=charge.envelope("alert")) as batch:
        await batch.dispatch(charge, "a")
    await shop.work()
    failing.clear()
    await shop.runs.delete((await shop.find("alert")).id)
    await shop.recover()
    assert effects == ["a", "ship"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("in_transaction", [False, True])
async def test_dependency_is_refused_once_its_last_successor_is_deleted(shop: Shop, in_transaction: bool) -> None:
    async def dispatch_dependent(item: str) -> None:
        async with shop.runtime.store.engine.begin() if in_transaction else nullcontext() as connection:
            await charge.options(after=payment, tx=connection).dispatch(item)

    payment = await shop.fail(charge.dispatch("a"), "a")
    replay = await shop.fail(payment.replay(), "a")
    last = await replay.replay()
    await shop.work()
    await dispatch_dependent("ship")
    await shop.work()
    await shop.runs.delete(last.id)
    with pytest.raises(aj.RunNotFound, match="successor has been deleted"):
        await dispatch_dependent("report")
    await shop.work()
    assert effects == ["a", "ship"]

    await shop.runs.retry(replay.id, force=True)
    await dispatch_dependent("report")
    await shop.work()
    assert effects == ["a", "ship", "a", "report"]


async def test_succeeded_dependency_does_not_need_its_replay(shop: Shop) -> None:
    payment = await shop.fail(charge.dispatch("a"))
    replay = await shop.fail(payment.replay(again=True))
    await shop.runs.delete(replay.id)
    await shop.fail(charge.options(after=payment).dispatch("ship"))
    assert effects == ["a", "a", "ship"]


async def test_blocked_run_is_rescheduled_only_by_force(shop: Shop) -> None:
    payment = await shop.fail(charge.dispatch("a"), "a")
    shipment = await charge.options(after=payment).dispatch("ship")
    for delay in (0, 60):
        with pytest.raises(aj.RunStateConflict, match="waiting for other runs"):
            await shop.runs.reschedule(shipment.id, shop.clock.now() + timedelta(seconds=delay))
    await shop.work(100)
    assert effects == []
    await shop.runs.reschedule(shipment.id, shop.clock.now(), force=True)
    await shop.work()
    assert effects == ["ship"]
    [target] = await shop.audited("reschedule")
    assert target.endswith(" by force")


async def test_deferred_run_can_be_rescheduled(shop: Shop) -> None:
    async with shop.runtime.store.engine.begin() as connection:
        handle = await price.options(delay=3600, tx=connection).dispatch(1, "a")
    await shop.runs.reschedule(handle.id, shop.clock.now())
    await shop.work()
    assert effects == ["a"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("callback", ["catch", "finally_"])
@pytest.mark.parametrize("seconds", [1, 30], ids=["during", "after"])
async def test_batch_recovers_without_the_callback_of_its_failure(shop: Shop, callback: str, seconds: int) -> None:
    failing.update(("a", "alert"))
    callbacks: dict[str, Any] = {"then": charge.envelope("ship"), callback: charge.envelope("alert")}
    async with shop.runtime.batch("order", **callbacks) as batch:
        member = await batch.dispatch(charge, "a")
    await shop.fail(charge.options(after=batch).dispatch("report"))
    await member.replay(delay=20)
    await shop.work(seconds)
    await shop.runs.delete((await shop.find("alert")).id)
    await shop.work(60)
    assert [effect for effect in effects if effect != "alert"] == ["a", "ship", "report"]


async def test_advice_does_not_promise_a_retry_without_its_dependency(shop: Shop) -> None:
    payment = await charge.dispatch("charge")
    shipment = await shop.fail(charge.options(after=payment).dispatch("ship"), "charge")
    await shop.runs.delete(payment.id)
    await shop.work()
    assert "dispatch the job again instead" in await shop.advice(shipment.id)
