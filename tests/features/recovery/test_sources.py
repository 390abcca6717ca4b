"""Recovering a batch or a parent undoes only the cancellations that came from it."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.recovery.shop import Shop, billing, charge, check, effects, failing, job, saga
from tests.store.conformance.support import claim_new_run, end


@pytest.mark.slow_variants
@pytest.mark.parametrize("order", ["run", "run, batch", "batch, run", "batch, filter"])
async def test_batch_retry_leaves_a_separate_cancellation(
    shop: Shop, order: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with shop.runtime.batch("payouts", then=charge.envelope("report")) as batch, batch.batch("eu") as inner:
        fraud = await inner.dispatch(charge.options(delay=20), "fraud")
        await inner.dispatch(charge.options(after=fraud), "receipt")
        await shop.fail(inner.dispatch(charge, "a"), "a")
    commands = {
        "run": fraud.cancel,
        "batch": lambda: shop.runtime.batches.cancel(batch.id),
        "filter": lambda: shop.runs.cancel_many(payload={"item": "fraud"}),
    }
    for name in order.split(", "):
        await commands[name]()
        await shop.work()
    await shop.runtime.batches.retry(batch.id)
    await shop.work(30)
    assert effects == ["a"]
    assert f"`runs retry --batch {inner.id} --state canceled`" in caplog.text

    await shop.runs.retry_many(batch=inner.id, state="canceled")
    await shop.work()
    assert effects == ["a", "fraud", "receipt", "report"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("order", ["inner", "inner, outer", "inner, wait, outer", "outer, inner"])
async def test_batch_retry_leaves_a_separately_canceled_nested_batch(
    shop: Shop, order: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with shop.runtime.batch("payouts", then=charge.envelope("report")) as outer:
        await shop.fail(outer.dispatch(charge, "a"), "a")
        async with outer.batch("eu", catch=charge.envelope("alert")) as inner, inner.batch("fr") as innermost:
            await innermost.dispatch(charge.options(delay=20), "fraud")
        await outer.dispatch(charge.options(after=inner), "receipt")
    for name in order.split(", "):
        await (
            shop.work() if name == "wait" else shop.runtime.batches.cancel(inner.id if name == "inner" else outer.id)
        )
    await shop.runtime.batches.retry(outer.id)
    await shop.work(30)
    assert effects == ["a"]
    assert f"`batches retry {inner.id}`" in caplog.text

    await shop.runtime.batches.retry(inner.id)
    await shop.work()
    assert effects == ["a", "fraud", "receipt", "report"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("first", ["outer", "inner", "run"])
async def test_batch_retry_restores_the_nested_batches_that_were_canceled_with_it(
    shop: Shop, first: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with shop.runtime.batch("payouts", then=charge.envelope("report")) as outer:
        member = await outer.dispatch(charge.options(delay=20), "a")
        async with outer.batch("eu", then=charge.envelope("then")) as inner, inner.batch("fr") as innermost:
            await innermost.dispatch(charge.options(delay=20), "b")
    await charge.options(after=inner).dispatch("news")
    await shop.runtime.batches.cancel(outer.id)
    await shop.work()
    if first == "inner":
        await shop.runtime.batches.retry(inner.id)
        await shop.work(30)
        assert effects == ["b", "then", "news"]
    elif first == "run":
        await shop.runs.retry(member.id)
    await shop.runtime.batches.retry(outer.id)
    await shop.work(30)
    assert sorted(effects) == ["a", "b", "news", "report", "then"]
    assert "did not restore" not in caplog.text


@pytest.mark.slow_variants
@pytest.mark.parametrize("order", ["outer", "inner", "inner, outer"])
async def test_batch_retry_resumes_an_empty_nested_batch_only_if_it_canceled_it(shop: Shop, order: str) -> None:
    async with shop.runtime.batch("payouts") as outer, outer.batch("eu", then=charge.envelope("then")) as inner:
        for name in order.split(", "):
            await shop.runtime.batches.cancel(inner.id if name == "inner" else outer.id)
            await shop.work()
    await shop.runtime.batches.retry(outer.id)
    await shop.work()
    assert effects == (["then"] if order == "outer" else [])


async def test_batch_retry_restores_expired_runs_and_their_dependents(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.runtime.queues.pause("default")
    await shop.work()
    async with shop.runtime.batch("order") as batch:
        first = await batch.dispatch(charge.options(expires_in=1), "a")
        last = await batch.dispatch(charge.options(after=first), "b")
    await shop.work()
    await shop.runtime.queues.resume("default")
    await shop.work(60)
    assert await shop.state(last) == "canceled"
    await shop.runtime.batches.retry(batch.id)
    await shop.work()
    assert effects == ["a", "b"]
    assert "did not restore" not in caplog.text


@pytest.mark.slow_variants
@pytest.mark.parametrize("cause", ["canceled", "expired", "batch", "deleted"])
async def test_batch_retry_names_the_outside_dependency_to_retry(
    shop: Shop, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.runtime.queues.pause("default")
    await shop.work()
    async with shop.runtime.batch("payments") as payments:
        payment = await payments.dispatch(charge.options(expires_in=1 if cause == "expired" else None), "payment")
    receipt = await charge.options(after=payments if cause == "batch" else payment).dispatch("receipt")
    async with shop.runtime.batch("order", then=charge.envelope("report")) as batch:
        await batch.dispatch(charge.options(after=receipt), "ship")
    if cause != "expired":
        await (shop.runtime.batches.cancel(payments.id) if cause == "batch" else payment.cancel())
    await shop.work()
    await shop.runtime.queues.resume("default")
    await shop.work(60)
    if cause == "deleted":
        await shop.runs.delete_many(payload={"item": "payment"}, state="canceled")
    await shop.runtime.batches.retry(batch.id)
    if cause == "deleted":
        assert "was deleted, so dispatch the work again" in caplog.text
        return

    command = f"batches retry {payments.id}" if cause == "batch" else f"runs retry {payment.id}"
    assert f"use `{command}`." in caplog.text
    await (shop.runtime.batches.retry(payments.id) if cause == "batch" else shop.runs.retry(payment.id))
    await shop.work()
    assert effects == ["payment", "receipt", "ship", "report"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("items", ["a", "ab"])
async def test_batch_retry_restores_its_dependents_after_a_member_was_retried(shop: Shop, items: str) -> None:
    async with shop.runtime.batch("order") as batch:
        first, *_ = [await batch.dispatch(charge.options(delay=20), item) for item in items]
    await charge.options(after=batch).dispatch("news")
    await shop.runtime.batches.cancel(batch.id)
    await shop.work()
    await shop.runs.retry(first.id)
    await shop.work(30)
    await shop.runtime.batches.retry(batch.id)
    await shop.work()
    assert effects == [*items, "news"]


async def test_dependency_does_not_restore_a_member_of_a_canceled_batch(shop: Shop) -> None:
    payment = await charge.options(delay=10).dispatch("payment")
    async with shop.runtime.batch("order") as batch:
        await batch.dispatch(charge.options(after=payment), "ship")
    await payment.cancel()
    await shop.work()
    await shop.runtime.batches.cancel(batch.id)
    await shop.runs.retry(payment.id)
    await shop.work(20)
    assert effects == ["payment"]
    await shop.runtime.batches.retry(batch.id)
    await shop.work(60)
    assert effects == ["payment", "ship"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("order", ["batch", "run, batch", "batch, run"])
async def test_source_is_recorded_for_a_running_member(shop: Shop, order: str) -> None:
    store = shop.runtime.store
    async with shop.runtime.batch("order") as batch:
        claim = await claim_new_run(store, batch=batch.id)
    member = shop.runs.handle(claim.run_id, claim.job)
    for name in order.split(", "):
        await (member.cancel() if name == "run" else shop.runtime.batches.cancel(batch.id))
    await end(store, claim, aj.types.Outcome.CANCELED)
    await shop.runtime.batches.retry(batch.id)
    assert await shop.state(member) == ("queued" if order == "batch" else "canceled")


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["retry", "cancel"])
@pytest.mark.parametrize("source", ["run", "batch"])
async def test_source_outlasts_a_failed_compensation(shop: Shop, source: str, command: str) -> None:
    async with shop.runtime.batch("order") as batch:
        member = await shop.fail(batch.dispatch(saga), "ship")
    failing.add("refund")
    await (member.cancel() if source == "run" else shop.runtime.batches.cancel(batch.id))
    await shop.work()
    failing.clear()
    await (shop.runs.retry(member.id) if command == "retry" else shop.runtime.batches.cancel(batch.id))
    await shop.work()
    assert await shop.state(member) == "canceled"
    left = await shop.runtime.store.batches.list_left_canceled([batch.id], [batch.id])
    assert list(left) == ([member.id] if source == "run" else [])


async def test_batch_retry_leaves_a_run_that_is_canceled_meanwhile(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async with shop.runtime.batch("order") as batch:
        member = await shop.fail(batch.dispatch(charge, "a"), "a")
    list_failed_runs = shop.runtime.store.batches.list_failed_runs

    async def list_and_cancel(batch_ids: Sequence[str], source_ids: Sequence[str]) -> Sequence[str]:
        run_ids = await list_failed_runs(batch_ids, source_ids)
        await member.cancel()
        return run_ids

    monkeypatch.setattr(shop.runtime.store.batches, "list_failed_runs", list_and_cancel)
    await shop.runtime.batches.retry(batch.id)
    await shop.work()
    assert effects == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["retry", "replay", "replay and delete", "dispatch"])
async def test_next_attempt_does_not_revive_a_canceled_child(shop: Shop, command: str) -> None:
    keyed = billing.options(idempotency_key="january") if command == "dispatch" else billing
    parent = await shop.fail(keyed.dispatch(), "billing")
    await shop.runs.cancel((await shop.find("payment")).id)
    await shop.work()
    if command == "retry":
        await shop.runs.retry(parent.id)
    elif command == "dispatch":
        parent = await keyed.dispatch()
    else:
        original = parent
        parent = await parent.replay(delay=1)
        if command == "replay and delete":
            await shop.runs.delete(original.id)
    await shop.work(30)
    assert (await shop.state(parent), effects) == ("succeeded", [])


@pytest.mark.slow_variants
@pytest.mark.parametrize("mode", ["children", "cancel", "expire", "new"])
@pytest.mark.parametrize("command", ["retry", "replay"])
async def test_next_attempt_revives_a_child_that_was_not_withdrawn(shop: Shop, mode: str, command: str) -> None:
    if mode == "expire":
        await shop.runtime.limits.pause(f"job={charge.name}")
    parent = await shop.fail(billing.dispatch(mode), "billing", seconds=90 if mode == "expire" else 5)
    if mode == "children":
        await parent.cancel(children=True)
    elif mode == "new":
        await shop.runs.cancel((await shop.find("payment")).id)
    elif mode == "expire":
        await shop.runtime.limits.resume(f"job={charge.name}")
    await shop.work(60)
    assert (await shop.find("receipt")).state == "canceled"
    await getattr(shop.runs, command)(parent.id)
    await shop.work(30)
    assert effects == ["payment", "receipt"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["parent", "batch"])
async def test_handler_that_cancels_its_batch_has_canceled_its_keyed_members(
    every_url: str, command: str, caplog: pytest.LogCaptureFixture
) -> None:
    @job("shop:collect")
    async def collect() -> None:
        async with harness.runtime.batch("payments") as batch:
            await batch.dispatch(charge.options(idempotency_key="payment", delay=20), "payment")
            await batch.dispatch(charge.options(delay=10), "fee")
        await charge.options(idempotency_key="receipt", after=batch).dispatch("receipt")
        if failing:
            await harness.runtime.batches.cancel(batch.id)
        check("collect")

    effects.clear()
    async with JobHarness(collect, charge, store=every_url) as harness:
        shop = Shop(harness)
        parent = await shop.fail(collect.dispatch(), "collect", seconds=2)
        [info] = await shop.runtime.batches.list()
        if command == "parent":
            await shop.runs.retry(parent.id)
            await shop.work(30)
            assert effects == ["payment"]
        else:
            await shop.runtime.batches.retry(info.id)
            await shop.work(30)
            assert effects == ["fee"]
            assert f"`runs retry --batch {info.id} --state canceled`" in caplog.text
            await shop.runs.retry_many(batch=info.id, state="canceled")
            await shop.work(30)
            assert effects == ["fee", "payment", "receipt"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("order", ["child, parent", "parent, child", "child, handler"])
async def test_separate_cancellation_of_a_child_prevails(shop: Shop, order: str) -> None:
    parent = await shop.fail(billing.dispatch("cancel" if "handler" in order else ""), "billing")
    for name in order.split(", "):
        if name == "child":
            await shop.runs.cancel((await shop.find("payment")).id)
        elif name == "parent":
            await parent.cancel(children=True)
        else:
            failing.add("billing")
            await shop.recover()
            failing.clear()
    await shop.runs.retry(parent.id)
    await shop.work(30)
    assert effects == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("caller", ["client", "other run", "repeat"])
async def test_new_request_revives_a_canceled_child(shop: Shop, caller: str) -> None:
    parent = await shop.fail(billing.dispatch())
    await shop.runs.cancel((await shop.find("payment")).id)
    if caller == "client":
        await charge.options(idempotency_key="payment").dispatch("payment")
    else:
        await (billing.dispatch() if caller == "other run" else parent.replay(again=True))
    await shop.work(30)
    assert effects == ["payment", "receipt"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("way", ["transaction", "unique", "batch"])
async def test_automatic_retry_does_not_revive_a_canceled_child(every_url: str, way: str) -> None:
    unique = aj.Unique(while_="queued") if way == "unique" else None

    @job("shop:collect", retry=aj.Retry(attempts=2, backoff=aj.Fixed(10)))
    async def collect() -> None:
        child = charge.options(idempotency_key="payment", delay=60, unique=unique)
        if way == "batch":
            async with harness.runtime.batch("payments") as batch:
                await batch.dispatch(child, "payment")
        else:
            async with harness.runtime.store.engine.begin() as connection:
                await child.options(tx=connection).dispatch("payment")
        check("collect")

    effects.clear()
    async with JobHarness(collect, charge, store=every_url) as harness:
        shop = Shop(harness)
        parent = await shop.fail(collect.dispatch(), "collect", seconds=2)
        await shop.runs.cancel((await shop.find("payment")).id)
        await shop.work(120)
        assert (await shop.state(parent), effects) == ("succeeded", [])
