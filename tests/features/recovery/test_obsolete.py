"""Refuse the runs whose work is done or withdrawn, and recover all others."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import actorjobs as aj
from tests.features.recovery.shop import (
    Shop,
    best_effort,
    charge,
    effects,
    failing,
    fallback,
    ledger,
    notify,
    order,
    plain,
    price,
    refunding,
    reprice,
    saga,
    statement,
    stock,
)


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [price, stock], ids=["implied order", "explicit order"])
async def test_only_a_newer_payload_of_the_same_key_overtakes(shop: Shop, job: Any) -> None:
    old = await shop.fail(job.dispatch(1, "old"), "old")
    await shop.fail(job.dispatch(2, "other product"), "other product")
    with aj.tenant("acme"):
        await shop.fail(job.dispatch(1, "other tenant"), "other tenant")
    new = await job.dispatch(1, "new")
    await shop.work()
    await shop.assert_obsolete(old.id, f"run {new.id} has started with a newer payload")
    await shop.recover(force=True)
    assert sorted(effects) == ["new", "other product", "other tenant"]

    await shop.runs.retry(old.id, force=True)
    await shop.work()
    assert effects[-1] == "old"
    assert f"run {old.id} of {job.name} by force" in await shop.audited("retry")


async def test_newer_payload_that_has_not_started_does_not_overtake(shop: Shop) -> None:
    await shop.fail(price.dispatch(1, "old"), "old")
    await price.options(delay=60).dispatch(1, "new")
    await shop.recover()
    await shop.work(60)
    assert effects == ["old", "new"]


async def test_replay_is_as_old_as_its_original(shop: Shop) -> None:
    old = await shop.fail(price.dispatch(1, "old"), "old")
    replay = await shop.fail(shop.runs.replay(old.id, payload={"product": 1, "item": "edited"}), "edited")
    await price.dispatch(1, "new")
    await shop.work()
    await shop.assert_obsolete(replay.id, "newer payload")


async def test_canceled_debounce_does_not_restore_its_payload(shop: Shop) -> None:
    old = await price.options(delay=60).dispatch(1, "old")
    await old.cancel()
    await shop.work()
    await price.dispatch(1, "new")
    await shop.work(100)
    await shop.assert_obsolete(old.id, "newer payload")


@pytest.mark.slow_variants
@pytest.mark.parametrize("how", ["deletion", "retention"])
async def test_overtaken_run_stays_obsolete_without_the_newer_runs(shop: Shop, how: str) -> None:
    old = await shop.fail(price.dispatch(1, "old"), "old")
    for item in ("new", "newest"):
        await price.options(retention=60).dispatch(1, item)
        await shop.work()
    await shop.fail(price.dispatch(1, "last"), "last")
    await shop.runs.delete((await shop.find("last")).id)
    await (shop.runs.delete_many(state="succeeded") if how == "deletion" else shop.work(3600))
    assert [run.id for run in await shop.runs.list()] == [old.id]
    await shop.assert_obsolete(old.id, "a run with a newer payload has started")


async def test_deleting_an_older_payload_leaves_the_newer_one_wanted(shop: Shop) -> None:
    old = await price.dispatch(1, "old")
    await shop.work()
    await shop.fail(price.dispatch(1, "new"), "new")
    await shop.runs.delete(old.id)
    await shop.recover()
    assert effects == ["old", "new"]


async def test_advice_recovers_the_parent_of_an_overtaken_child(shop: Shop) -> None:
    parent = await shop.fail(reprice.dispatch("old"), "old")
    await price.dispatch(1, "new")
    await shop.work()
    [child] = await shop.runs.list(parent=parent.id)
    command = f"runs replay {child.id} --force --payload JSON"
    assert command in await shop.advice(parent.id)
    with pytest.raises(aj.RunStateConflict, match=command):
        await shop.runs.retry(parent.id, force=True)

    await shop.runs.replay(child.id, force=True, payload={"product": 1, "item": "new"})
    await shop.runs.retry(parent.id)
    await shop.work()
    assert effects == ["new", "new", "announce"]


async def test_doctor_and_errors_do_not_advise_retrying_an_obsolete_run(shop: Shop) -> None:
    old = await shop.fail(price.dispatch(1, "old"), "old")
    await charge.options(after=old).dispatch("announce")
    await price.dispatch(1, "new")
    await shop.work()
    [group] = await shop.runtime.errors.list()
    assert group.remedies == ()
    [finding] = [finding for finding in await shop.runtime.diagnose() if finding.check == "dead letters"]
    assert f"runs explain {old.id}" in finding.advice
    assert "errors retry" not in finding.advice


async def test_child_that_its_parent_continued_without_needs_force(shop: Shop) -> None:
    parent = await shop.fail(fallback.dispatch(), "first card")
    child = await shop.find("first card")
    await shop.assert_obsolete(child.id, f"run {parent.id}, stopped waiting for it")
    assert (await shop.runs.retry_many(parent=parent.id)).done == 0
    await shop.runs.replay_many(parent=parent.id, force=True)
    await shop.work()
    assert effects == ["second card", "first card"]
    assert any(target.endswith(" by force") for target in await shop.audited("replay"))


async def test_advice_keeps_a_child_whose_parent_has_yet_to_fail(shop: Shop) -> None:
    parent = await shop.fail(fallback.dispatch(), "first card", "second card")
    await shop.runtime.queues.pause("default")
    await shop.runs.retry(parent.id)
    advice = await shop.advice((await shop.find("first card")).id)
    assert "wait for its parent" in advice
    assert "runs cancel" not in advice


@pytest.mark.slow_variants
@pytest.mark.parametrize("how", ["cancel", "force", "delete", "retention"])
async def test_children_share_the_fate_of_a_durable_parent(shop: Shop, how: str) -> None:
    parent = await shop.fail(order.options(retention=600).dispatch(["a", "b"]), "a", "b")
    if how == "delete":
        await shop.runs.delete(parent.id)
    else:
        await parent.cancel(force=how == "force")
    await shop.work(3600 if how == "retention" else 5)
    for item in "ab":
        reason = "deleted without succeeding" if how in ("delete", "retention") else f"run {parent.id}, was canceled"
        await shop.assert_obsolete((await shop.find(item)).id, reason)


@pytest.mark.slow_variants
@pytest.mark.parametrize("keyed", [False, True])
async def test_child_of_a_rewound_step_is_obsolete(shop: Shop, keyed: bool) -> None:
    parent = await shop.fail(notify.dispatch(keyed), "receipt", "finish")
    await shop.fail(shop.runs.retry(parent.id, from_step="start"), "skip receipt")
    await shop.assert_obsolete((await shop.find("receipt")).id, "retried from a step before its dispatch")


async def test_child_of_a_step_before_the_rewind_is_wanted(shop: Shop) -> None:
    parent = await shop.fail(notify.dispatch(), "receipt", "finish")
    await shop.runs.retry(parent.id, from_step="finish")
    await shop.recover()
    assert sorted(effects) == ["finish", "receipt"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("story", ["plain parent", "succeeded parent", "compensation", "failure callback"])
async def test_work_that_outlives_its_parent_is_recovered(shop: Shop, story: str, is_deleted: bool) -> None:
    job, items = {
        "plain parent": (plain, ["receipt", "finish"]),
        "succeeded parent": (notify, ["receipt"]),
        "compensation": (refunding, ["refund"]),
        "failure callback": (saga, ["alert", "deposit"]),
    }[story]
    failing.update(items)
    parent = await job.dispatch()
    await shop.work()
    await shop.fail(parent.cancel())
    if is_deleted:
        await shop.runs.delete(parent.id)
    await shop.recover()
    assert effects[-1] == items[0]


async def test_retry_counts_the_children_that_it_does_not_include(shop: Shop) -> None:
    parent = await shop.fail(order.dispatch(["a", "b", "c"]), "a", "b", "c")
    await shop.runtime.queues.pause("default")  # The note would differ once the parent reaches its next child.
    await shop.work()
    result = await shop.runs.retry_many(job=order.name)
    [note] = result.notes
    assert result.done == 2
    assert "2 other dead-lettered child runs" in note
    assert f"`runs retry --parent {parent.id}`" in note
    await shop.runtime.queues.resume("default")
    await shop.work()
    assert effects == ["a"]

    await shop.runs.retry_many(parent=parent.id)
    assert (await shop.recover()).notes == ()
    assert sorted(effects) == ["a", "b", "c", "ship"]


async def test_retry_counts_the_children_that_the_parent_continued_without(shop: Shop) -> None:
    parent = await shop.fail(fallback.dispatch(), "first card", "second card")
    [note] = (await shop.runs.retry_many(job=fallback.name)).notes
    assert "has stopped waiting for 1 dead-lettered child run" in note
    assert f"`runs retry --parent {parent.id} --force`" in note
    await shop.work()
    assert effects == ["second card"]


async def recover_slowly(shop: Shop, **options: Any) -> None:
    """Retry one run per second, while the workers perform the runs that have been retried."""
    retry = asyncio.create_task(shop.runs.retry_many(rate=1, **options))
    while not retry.done():
        await shop.work(0.5)
    assert retry.result().failed == ()
    await shop.work()


async def test_paced_retry_keeps_the_order_of_children(shop: Shop) -> None:
    await shop.fail(statement.dispatch(list("1234")), *"1234")
    await recover_slowly(shop, job=statement.name)
    assert effects == [*"1234", "send"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [order, statement], ids=["plain", "ordered"])
@pytest.mark.parametrize("is_paced", [False, True])
async def test_bulk_retry_restores_a_canceled_parent_with_its_children(shop: Shop, job: Any, is_paced: bool) -> None:
    parent = await shop.fail(job.dispatch(list("abc")), *"abc")
    await parent.cancel(children=True)
    await shop.work()
    await shop.assert_obsolete((await shop.find("b")).id, "was canceled")
    await (recover_slowly(shop, state="canceled") if is_paced else shop.recover(state="canceled"))
    assert sorted(effects[:-1]) == list("abc")
    assert await shop.state(parent) == "succeeded"


async def test_obsolete_runs_do_not_use_up_a_limit(shop: Shop) -> None:
    await shop.fail(fallback.dispatch(), "first card")
    for item in "ab":
        await shop.fail(charge.dispatch(item), item)
    await shop.recover(limit=1)
    assert effects == ["second card", "a"]


async def test_refusal_says_how_to_free_the_key_of_an_obsolete_run(shop: Shop) -> None:
    await shop.fail(best_effort.dispatch("old"), "old")
    [old] = await shop.runs.list(job=ledger.name)
    await ledger.dispatch("new")
    [(_, reason)] = (await shop.recover()).failed
    assert f"frees its Ordered key for later runs, use `runs cancel {old.id}`" in reason
    await shop.runs.cancel(old.id)
    await shop.work()
    assert effects == ["new"]
