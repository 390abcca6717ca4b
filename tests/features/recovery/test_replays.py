"""Replay a run at most once, and repeat a success only on request."""

from __future__ import annotations

from datetime import timedelta

import pytest

import actorjobs as aj
from tests.features.recovery.shop import (
    Shop,
    charge,
    effects,
    keys,
    order,
    post,
    price,
    stock,
)


async def test_failed_run_is_replayed_once_without_a_flag(shop: Shop) -> None:
    handle = await shop.fail(charge.dispatch("a"), "a")
    with pytest.raises(aj.RunStateConflict, match="no success to repeat"):
        await handle.replay(again=True)
    successor = await handle.replay()
    await shop.work()
    await shop.assert_obsolete(handle.id, f"run {successor.id} has superseded it")
    for command in (shop.runs.retry, shop.runs.replay):
        with pytest.raises((aj.RunStateConflict, aj.DuplicateRun)):
            await command(handle.id, force=True)
    assert (effects, keys) == (["a"], [handle.id])


async def test_unfinished_run_is_replayed_only_after_its_cancellation(shop: Shop) -> None:
    handle = await charge.options(delay=1).dispatch("a")
    with pytest.raises(aj.RunStateConflict, match="only a finished run"):
        await handle.replay(again=True, force=True)
    await handle.cancel()
    await shop.runs.replay(handle.id, payload={"item": "b"})
    await shop.work()
    assert effects == ["b"]


async def test_success_is_repeated_once_per_request_with_a_new_key(shop: Shop) -> None:
    handle = await charge.dispatch("a")
    await shop.work()
    with pytest.raises(aj.RunStateConflict, match="again=True"):
        await shop.runs.replay(handle.id, payload={"item": "edited"})
    with pytest.raises(aj.InvalidOption, match="again must be True or False"):
        await shop.runs.replay(handle.id, again="false")
    second = await handle.replay(again=True)
    await shop.work()
    with pytest.raises(aj.RunStateConflict, match=f"already been replayed as run {second.id}"):
        await handle.replay(again=True, force=True)
    await second.replay(again=True)
    await shop.work()
    assert effects == ["a"] * 3
    assert len(set(keys)) == 3
    assert all(target.endswith(" again") for target in await shop.audited("replay"))


async def test_deleted_successor_still_counts(shop: Shop) -> None:
    handle = await shop.fail(charge.dispatch("a"), "a")
    successor = await handle.replay()
    await shop.work()
    await shop.runs.delete(successor.id)
    await shop.assert_obsolete(handle.id, "it had a successor")
    assert successor.id not in await shop.advice(handle.id)
    assert (await shop.recover(replayed=True, force=True)).done == 0
    await shop.runs.retry(handle.id, force=True)
    await shop.work()
    assert effects == ["a", "a"]


async def test_backfill_in_parts_repeats_each_effect_once(shop: Shop) -> None:
    for item in "abc":
        await order.dispatch([item])
        await shop.work()
    original = sorted(effects)
    effects.clear()
    for _ in range(4):
        result = await shop.runs.replay_many(job="shop:*", again=True, limit=1)
        await shop.work()
    assert sorted(effects) == original
    assert (result.done, result.skipped, result.failed) == (0, 9, ())

    effects.clear()
    assert (await shop.runs.replay_many(job="shop:*", again=True, replayed=True)).done == 3
    await shop.work()
    assert sorted(effects) == original
    assert len(set(keys)) == len(keys)


async def test_backfill_of_children_alone_repeats_them(shop: Shop) -> None:
    await order.dispatch(["a"])
    await shop.work()
    assert (await shop.runs.replay_many(job=charge.name, state="succeeded")).done == 0
    await shop.runs.replay_many(job=charge.name, again=True)
    await shop.work()
    assert effects == ["a", "ship", "a"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("newer", ["succeeded", "failed", "waiting"])
async def test_backfill_skips_a_payload_that_has_a_newer_one(shop: Shop, newer: str) -> None:
    await price.dispatch(1, "old")
    await price.dispatch(2, "other product")
    await shop.work()
    await shop.fail(price.options(delay=60 * (newer == "waiting")).dispatch(1, "new"), "new" * (newer == "failed"))
    effects.clear()
    [message] = (await shop.runs.replay_many(job=price.name, again=True)).notes
    await shop.work()
    assert "has a newer payload" in message
    assert sorted(effects) == ["new"] * (newer == "succeeded") + ["other product"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("edit_fails", [False, True])
async def test_delayed_backfill_does_not_overtake_a_later_edit(shop: Shop, edit_fails: bool) -> None:
    await shop.fail(price.dispatch(1, "old"))
    await shop.runs.replay_many(everything=True, again=True, delay=60)
    await shop.fail(price.dispatch(1, "new"), *(["new"] if edit_fails else []), seconds=100)
    await shop.recover()
    assert effects == ["old", "old", "new"]


async def test_repeated_payload_does_not_make_a_newer_one_obsolete(shop: Shop) -> None:
    old = await shop.fail(price.dispatch(1, "old"))
    await shop.fail(price.dispatch(1, "new"), "new")
    await shop.fail(old.replay(again=True))
    await shop.recover()
    assert effects == ["old", "old", "new"]


async def test_backfill_skips_a_payload_whose_newer_one_was_deleted(shop: Shop) -> None:
    await shop.fail(price.dispatch(1, "old"))
    await shop.runs.delete((await shop.fail(price.dispatch(1, "new"))).id)
    [reason] = (await shop.runs.replay_many(everything=True, again=True)).notes
    assert "has a newer payload" in reason
    await shop.work()
    assert effects == ["old", "new"]


async def test_children_of_a_backfill_can_be_backfilled_once(shop: Shop) -> None:
    await shop.fail(order.dispatch(["a"]))
    for criteria in ({"everything": True}, {"everything": True}, {"job": "shop:charge"}, {"job": "shop:charge"}):
        await shop.runs.replay_many(**criteria, again=True)
        await shop.work()
    assert effects == ["a", "ship", "a", "ship", "a"]


async def test_refusal_names_the_last_repeat(shop: Shop) -> None:
    first = last = await shop.fail(charge.dispatch("a"))
    for _ in range(2):
        last = await shop.fail(last.replay(again=True))
    with pytest.raises(aj.RunStateConflict, match=f"replayed as run {last.id}"):
        await first.replay(again=True)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seconds", [0, 100], ids=["before it was due", "after it was due"])
async def test_replay_of_a_delayed_payload_never_overwrites_a_newer_one(shop: Shop, seconds: int) -> None:
    old = await price.options(delay=80).dispatch(1, "old")
    await old.cancel()
    await shop.work(1)
    await shop.runtime.queues.pause("default")
    await price.dispatch(1, "new")
    await shop.work(seconds)
    with pytest.raises(aj.DuplicateRun):
        await old.replay()
    await shop.runs.replay(old.id, payload={"product": 1, "item": "corrected"})
    await shop.runtime.queues.resume("default")
    await shop.work(200)
    assert effects == ["corrected", "new"]


async def test_delayed_replay_of_a_payload_that_never_started_needs_its_job(shop: Shop, every_url: str) -> None:
    old = await price.options(delay=80).dispatch(1, "old")
    namespace = (await old.cancel()).namespace
    await shop.work(1)
    await shop.runtime.queues.pause("default")
    async with aj.Runtime(store=every_url, jobs=[], namespace=namespace, clock=shop.clock).client() as operator:
        with pytest.raises(aj.RunStateConflict, match="could overwrite a newer payload"):
            await operator.runs.replay(old.id)
        await operator.runs.replay(old.id, delay=0)
    await price.dispatch(1, "new")
    await shop.runtime.queues.resume("default")
    await shop.work(200)
    assert effects == ["old", "new"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("seconds", [0, 100], ids=["before it was due", "after it was due"])
@pytest.mark.parametrize("command", ["retry", "replay"])
async def test_retried_payload_stays_older_than_a_later_dispatch(shop: Shop, command: str, seconds: int) -> None:
    old = await price.options(delay=80).dispatch(1, "old")
    await old.cancel()
    await shop.work(1)
    new = await price.options(delay=10).dispatch(1, "new")
    await new.cancel()
    await shop.work(seconds)
    if command == "retry":
        await shop.runs.retry(old.id)
        await shop.work(100)  # The older run holds the unique key until it starts.
        await shop.runs.retry(new.id)
    else:
        await shop.runtime.queues.pause("default")
        await shop.runs.replay(new.id)
        await shop.runs.retry(old.id)
        await shop.runtime.queues.resume("default")
    await shop.work(100)
    assert effects == ["old", "new"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["retry", "replay", "reschedule"])
async def test_ordered_run_that_was_never_due_blocks_no_later_run(shop: Shop, command: str) -> None:
    first = await post.options(delay=80).dispatch("delayed")
    if command == "reschedule":
        await shop.runs.reschedule(first.id, shop.clock.now() + timedelta(seconds=90))
    else:
        await first.cancel()
        await getattr(shop.runs, command)(first.id)
    await post.dispatch("immediate")
    await shop.work(100)
    assert effects == ["immediate", "delayed"]


async def test_dependent_follows_a_replay_in_its_own_transaction(shop: Shop) -> None:
    payment = await shop.fail(charge.dispatch("a"), "a")
    replay = await shop.runtime.store.runs.envelope(payment.id)
    await shop.runtime.dispatch_many([replay, charge.options(after=payment).envelope("ship")])
    await shop.work()
    assert effects == ["a", "ship"]


async def test_retry_of_the_newest_payload_blocks_no_run_until_it_is_due(shop: Shop) -> None:
    delayed = await stock.options(delay=80).dispatch(1, "delayed")
    await delayed.cancel()
    await shop.runs.retry(delayed.id)
    await stock.dispatch(2, "other product")
    await shop.work()
    assert effects == ["other product"]
    await shop.work(100)
    assert effects == ["other product", "delayed"]
