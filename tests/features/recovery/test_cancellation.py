"""Cancel dead letters, superseded runs, and shared runs."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.recovery.shop import (
    Shop,
    account,
    charge,
    effects,
    failing,
    job,
    perform,
    post,
    price,
    reprice,
    saga,
    signup,
)


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["id", "filter", "tenant", "batch"])
async def test_canceled_dead_letter_is_not_recovered(shop: Shop, command: str) -> None:
    failing.update({"a", "b"})
    with aj.tenant("acme"):
        async with shop.runtime.batch("order", then=charge.envelope("ship")) as batch:
            handle = await batch.dispatch(charge, "a")
    with aj.tenant("globex"):
        await shop.fail(post.dispatch("b"))
    match command:
        case "id":
            await handle.cancel()
        case "filter":
            await shop.runs.cancel_many(job=charge.name)
        case "tenant":
            await shop.runs.cancel_many(tenant="acme")
        case _:
            await shop.runtime.batches.cancel(batch.id)
    await shop.recover()
    assert effects == ["b"]

    await (shop.runtime.batches.retry(batch.id) if command == "batch" else shop.runs.retry(handle.id))
    await shop.work()
    assert effects == ["b", "a", "ship"]


async def test_durable_dead_letter_compensates_once(shop: Shop) -> None:
    handle = await shop.fail(saga.dispatch(), "ship")
    for _ in range(2):
        await handle.cancel()
        await shop.recover()
    assert effects == ["deposit", "alert", "refund"]
    assert await shop.state(handle) == "canceled"


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["retry", "cancel"])
async def test_failed_compensation_is_finished(shop: Shop, command: str) -> None:
    handle = await shop.fail(saga.dispatch(), "ship")
    failing.add("refund")
    await handle.cancel()
    await shop.work()
    failing.clear()
    await getattr(shop.runs, command)(handle.id)
    await shop.work()
    assert [effect for effect in effects if effect != "alert"] == ["deposit", "refund"]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("item", "shield"), [("bug", False), ("ship", True)])
async def test_dead_letter_that_cannot_compensate_needs_force(
    shop: Shop, caplog: pytest.LogCaptureFixture, item: str, shield: bool
) -> None:
    handle = await shop.fail(saga.dispatch(shield), item)
    if not shield:  # A shielded step would succeed now, but must not be retried.
        failing.add(item)
    await handle.cancel()
    await shop.work()
    assert (await shop.state(handle), "force=True" in caplog.text) == ("dead_lettered", True)
    assert (await handle.cancel(force=True)).state is aj.RunState.CANCELED
    await shop.recover()
    assert effects == ["deposit", "alert", "alert"]
    assert "not compensated" in await shop.advice(handle.id)


async def test_dry_run_counts_dead_letters_and_shows_how_to_spare_them(shop: Shop) -> None:
    await shop.fail(saga.dispatch(), "ship")
    stuck = await shop.fail(saga.dispatch(), "bug")
    await shop.fail(charge.dispatch("a"), "a")
    await charge.options(delay=60).dispatch("later")
    preview = await shop.runs.cancel_many(everything=True, dry_run=True)
    assert preview.matched == 4
    [note] = preview.notes
    assert "3 dead letters. 2 durable runs among them may be resumed to compensate" in note
    assert "state=['scheduled', 'queued', 'running', 'retrying']" in note

    spared = await shop.runs.cancel_many(state=["scheduled", "queued", "running", "retrying"])
    assert (spared.done, spared.notes) == (1, ())
    [note] = (await shop.runs.cancel_many(everything=True)).notes
    assert (stuck.id in note, "force=True" in note) == (True, True)


async def test_compensating_member_does_not_resume_its_canceled_batch(shop: Shop) -> None:
    failing.add("ship")
    async with shop.runtime.batch("order", finally_=charge.envelope("finally")) as batch:
        await batch.dispatch(saga)
    await shop.work()
    await shop.runtime.batches.cancel(batch.id)
    await shop.work()
    assert sorted(effects) == ["alert", "deposit", "finally", "refund"]


async def test_cancellation_follows_the_successors(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    first = await shop.fail(charge.dispatch("a"), "a")
    second = await shop.fail(first.replay(), "a")
    third = await second.replay(delay=1)
    assert (await first.cancel()).id == third.id
    await shop.recover()
    assert effects == []
    assert f"the cancellation applies to run {third.id}" in caplog.text


async def test_repeated_cancellation_spares_the_run_in_its_place(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    reminder = charge.options(idempotency_key="visit", delay=1)
    old = await reminder.dispatch("at 10")
    await old.cancel()
    new = await reminder.dispatch("at 11")
    assert (await old.cancel()).id == old.id
    await shop.work()
    assert effects == ["at 11"]
    assert f"Its successor, run {new.id}, is scheduled, and was left unchanged" in caplog.text


@pytest.mark.parametrize(("is_canceled", "expected"), [(False, ["a", "b"]), (True, ["a"])])
async def test_retry_of_a_dependency_restores_only_what_it_canceled(
    shop: Shop, is_canceled: bool, expected: list[str]
) -> None:
    first = await charge.options(delay=1).dispatch("a")
    second = await charge.options(after=first).dispatch("b")
    await first.cancel()
    await shop.work()
    if is_canceled:
        await second.cancel()
    await shop.runs.retry(first.id)
    await shop.work()
    assert effects == expected


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_import_first", [True, False])
@pytest.mark.parametrize("owner", ["batch", "parent"])
@pytest.mark.parametrize("in_transaction", [False, True])
async def test_canceled_import_spares_a_users_edit(
    shop: Shop, owner: str, is_import_first: bool, in_transaction: bool
) -> None:
    async def edit() -> None:
        async with shop.runtime.store.engine.connect() as connection:
            await price.options(delay=60, tx=connection if in_transaction else None).dispatch(1, "edit")
            await connection.commit()
        await shop.work(2)

    if not is_import_first:
        await edit()
    async with shop.runtime.batch("import") as batch:
        if owner == "batch":
            await batch.dispatch(price.options(delay=60), 1, "import")
            await batch.dispatch(price.options(delay=60), 2, "other product")
        else:
            parent = await reprice.dispatch("import", 60)
    await shop.work(2)
    if is_import_first:
        await edit()
    await (shop.runtime.batches.cancel(batch.id) if owner == "batch" else parent.cancel(children=True))
    await shop.work(100)
    assert effects == ["edit" if is_import_first else "import"]


async def test_duplicates_within_a_batch_are_canceled_with_it(shop: Shop) -> None:
    async with shop.runtime.batch("import") as batch:
        for item in "ab":
            await batch.dispatch(price.options(delay=60), 1, item)
    await shop.runtime.batches.cancel(batch.id)
    await shop.work(100)
    assert effects == []


async def test_canceled_parent_leaves_a_shared_child_to_the_other(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    first = await signup.dispatch("first")
    await shop.work()
    await shop.fail(signup.dispatch("second"), "account", seconds=100)
    await first.cancel(children=True)
    await shop.work()
    await shop.recover()
    await shop.work(100)
    assert effects == ["account", "second"]
    assert f"spared run {(await shop.find('account')).id}" in caplog.text


@pytest.mark.slow_variants
@pytest.mark.parametrize(("criteria", "is_shipped"), [({"job": "shop:post"}, False), ({"job": "shop:alert"}, True)])
async def test_filter_also_cancels_a_run_that_was_canceled_with_its_dependency(
    shop: Shop, criteria: dict[str, Any], is_shipped: bool
) -> None:
    """A large or paced cancellation can reach a dependent only after its dependency has canceled it."""
    payment = await charge.dispatch("charge")
    await shop.fail(post.options(after=payment).dispatch("ship"), "charge")
    await payment.cancel()
    await shop.work()
    await shop.runs.cancel_many(**criteria)
    await shop.runs.retry(payment.id)
    await shop.work()
    assert effects == ["charge", "ship"][: 1 + is_shipped]


async def test_returned_duplicate_is_not_locked_by_the_callers_transaction(any_url: str) -> None:
    async with aj.Runtime(store=any_url, jobs=[account]).client() as runtime:
        async with runtime.batch("import") as batch:
            existing = await batch.dispatch(account, "account")
        async with runtime.store.engine.begin() as first, runtime.store.engine.begin() as second:
            for connection in (first, second):
                assert (await account.options(tx=connection).dispatch("account")).id == existing.id


@pytest.mark.parametrize(
    ("command", "expected", "state"), [("retry", [], "canceled"), ("replay", ["seat"], "succeeded")]
)
async def test_bulk_replay_keeps_the_cancellation_of_a_dead_letter(
    every_url: str, command: str, expected: list[str], state: str
) -> None:
    async def book(run_id: str) -> None:
        if failing:
            await shop.runs.cancel(run_id)  # The request arrives during the step's last try.
        await perform("seat")

    @job("shop:booking")
    async def booking(ctx: aj.DurableContext) -> None:
        await ctx.step("book", book, ctx.run_id)

    effects.clear()
    async with JobHarness(booking, store=every_url) as harness:
        shop = Shop(harness)
        handle = await shop.fail(booking.dispatch(), "seat")
        result = await shop.runs.replay_many(everything=True)
        await shop.work()
        assert (effects, await shop.state(handle)) == ([], "dead_lettered")
        assert "Use `runs retry` to finish the cancellation" in dict(result.failed)[handle.id]

        await getattr(shop.runs, command)(handle.id)
        await shop.work()
        latest, *_ = await shop.runs.list()
        assert (effects, latest.state) == (expected, state)
