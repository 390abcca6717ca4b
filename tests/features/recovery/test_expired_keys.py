"""Treat a dispatch under an expired idempotency key as new work."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from tests.features.recovery.shop import (
    Shop,
    approval,
    charge,
    effects,
    keys,
    order,
    post,
    saga,
)

MONTHLY: dict[str, Any] = {"idempotency_key": "customer-7", "key_expires_in": 60}


@pytest.mark.parametrize("on_failed_key", ["new", "return"])
@pytest.mark.parametrize("february", ["9.99", "12.00"])
async def test_dispatch_after_a_failure_supersedes_nothing(shop: Shop, on_failed_key: str, february: str) -> None:
    keyed = charge.options(**MONTHLY, on_failed_key=on_failed_key)
    january = await keyed.dispatch("9.99")
    await shop.fail(charge.options(after=january).dispatch("ship january"), "9.99", seconds=100)
    async with shop.runtime.store.engine.begin() as connection:
        new = await keyed.options(tx=connection).dispatch(february)
    await shop.work()
    assert effects == [february]
    await shop.assert_obsolete(january.id, f"run {new.id} has taken its expired idempotency key")

    await shop.runs.retry(january.id, force=True)
    await shop.work()
    assert effects == [february, "9.99", "ship january"]
    assert (keys[0] == keys[1]) == (february == "9.99")


async def test_cancellation_spares_and_names_the_new_run(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    old = await shop.fail(charge.options(**MONTHLY).dispatch("a"), "a", seconds=100)
    new = await charge.options(**MONTHLY, delay=1).dispatch("a")
    await old.cancel()
    await shop.work()
    assert effects == ["a"]
    assert f"Run {new.id} has taken the expired idempotency key of run {old.id}" in caplog.text


async def test_cancellation_does_not_undo_the_steps_that_the_new_run_shares(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    old = await shop.fail(saga.options(**MONTHLY).dispatch(), "ship", seconds=100)
    await saga.options(**MONTHLY).dispatch()
    await shop.work()
    await old.cancel()
    await shop.work()
    assert effects == ["deposit", "alert", "deposit", "ship"]
    assert keys[0] == keys[2]
    assert "relies on their effects" in caplog.text
    assert "Undo their effects" not in caplog.text


async def test_hourly_sync_continues_after_a_failure(shop: Shop) -> None:
    await shop.fail(order.options(**MONTHLY).dispatch(["a", "b"]), "a", "b", seconds=100)
    await order.options(**MONTHLY).dispatch(["a", "b"])
    await shop.work()
    await shop.recover()
    assert sorted(effects) == ["a", "b", "ship"]


async def test_unfinished_run_keeps_its_key(shop: Shop) -> None:
    first = await charge.options(**MONTHLY, delay=200).dispatch("a")
    await shop.work(100)
    assert (await charge.options(**MONTHLY).dispatch("a")).id == first.id
    with pytest.raises(aj.IdempotencyConflict, match="does not expire while its run is unfinished"):
        await charge.options(**MONTHLY).dispatch("b")
    await shop.work(200)
    await charge.options(**MONTHLY).dispatch("b")
    await shop.work()
    assert effects == ["a", "b"]


async def test_message_reaches_the_unfinished_run_with_the_key(shop: Shop) -> None:
    await approval.options(**MONTHLY).dispatch()
    await shop.work(100)
    await shop.runs.send(approval.key("customer-7"), "answer", "yes")
    await shop.work()
    assert effects == ["yes"]


@pytest.mark.parametrize("is_dismissed", [False, True])
async def test_unfinished_compensation_keeps_its_key(shop: Shop, is_dismissed: bool) -> None:
    old = await shop.fail(saga.options(**MONTHLY).dispatch(), "ship")
    await shop.fail(old.cancel(), "refund", seconds=100)
    assert (await saga.options(**MONTHLY).dispatch()).id == old.id
    await (old.cancel(force=True) if is_dismissed else shop.recover())
    await saga.options(**MONTHLY).dispatch()
    await shop.work()
    assert effects[-2:] == ["deposit", "ship"]
    assert len(set(keys)) == len(keys)


async def test_blocked_run_does_not_keep_its_key(shop: Shop) -> None:
    export = await charge.dispatch("first export")
    await shop.fail(post.options(**MONTHLY, after=export).dispatch("report"), "first export", seconds=100)
    await post.options(**MONTHLY).dispatch("report")
    await shop.work()
    await shop.recover()
    assert effects == ["report", "first export", "report"]
    assert len(set(keys)) == 3


async def test_retry_does_not_restore_a_dependent_that_has_lost_its_key(shop: Shop) -> None:
    export = await charge.options(delay=3600).dispatch("export")
    report = await charge.options(**MONTHLY, after=export).dispatch("report")
    await charge.options(idempotency_key="customer-8", key_expires_in=60, after=export).dispatch("other report")
    await shop.runs.cancel(export.id)
    await shop.work(100)
    await charge.options(**MONTHLY).dispatch("report")
    await shop.work()
    await shop.runs.retry(export.id)
    await shop.work(3600)
    assert effects == ["report", "export", "other report"]
    assert await shop.state(report) == "canceled"


@pytest.mark.parametrize("unfinished", ["a", "b"])
async def test_chain_keeps_its_key_while_any_link_is_unfinished(shop: Shop, unfinished: str) -> None:
    retry = aj.Retry(attempts=2, backoff=aj.Fixed(200))

    def dispatch() -> Any:
        first = charge.options(**MONTHLY, retry=retry).step(item="a")
        return aj.chain(first, charge.options(retry=retry).step(item="b")).dispatch()

    first = await shop.fail(dispatch(), unfinished, seconds=100)
    assert (await dispatch()).id == first.id
    await shop.work(200)
    await dispatch()
    await shop.work()
    assert effects == ["a", "b", "a", "b"]
