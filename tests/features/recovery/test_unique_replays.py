"""An unedited replay of a failed unique run acquires the key that its retry would acquire."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import actorjobs as aj
from tests.features.recovery.shop import Shop, account, charge, digest, effects, price

DAY = 86400


async def fail_digests(shop: Shop, count: int) -> list[aj.RunHandle[Any]]:
    return [await shop.fail(digest.dispatch("digest"), "digest") for _ in range(count)]


async def test_second_dead_letter_of_a_period_is_refused(shop: Shop) -> None:
    first, second = await fail_digests(shop, 2)
    replay = await shop.fail(first.replay())
    with pytest.raises(aj.DuplicateRun, match=f"Run {second.id} needs a unique key .* later period") as refusal:
        await second.replay()
    assert refusal.value.run_id == replay.id
    assert (await second.run()).replayed_as is None
    await shop.work()
    assert effects == ["digest"]


async def test_bulk_replay_does_the_work_of_a_period_once(shop: Shop) -> None:
    await fail_digests(shop, 5)
    result = await shop.runs.replay_many(everything=True)
    await shop.work()
    assert (result.done, len(result.failed), effects) == (1, 4, ["digest"])


async def test_refused_replay_does_not_fail_its_group(shop: Shop) -> None:
    failed = [*await fail_digests(shop, 2), await shop.fail(charge.dispatch("charge"), "charge")]
    store: Any = shop.runtime.store
    first, second, _ = await store.dispatches.insert([await store.runs.envelope(run.id) for run in failed])
    assert not isinstance(first, Exception)
    assert isinstance(second, aj.DuplicateRun)
    assert second.run_id == first.run_id
    await shop.work()
    assert sorted(effects) == ["charge", "digest"]


async def test_replays_in_concurrent_transactions_do_the_work_once(shop: Shop) -> None:
    store: Any = shop.runtime.store
    replays = [await store.runs.envelope(run.id) for run in await fail_digests(shop, 4)]
    results = await asyncio.gather(*(store.dispatches.insert([replay]) for replay in replays))
    assert [type(result) for [result] in results if isinstance(result, Exception)] == [aj.DuplicateRun] * 3
    await shop.work()
    assert effects == ["digest"]


async def test_dispatch_joins_the_replay_of_its_period(shop: Shop) -> None:
    [failed] = await fail_digests(shop, 1)
    replay = await shop.fail(failed.replay())
    assert (await shop.fail(digest.dispatch("digest"))).id == replay.id
    assert effects == ["digest"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("days_later", [0, 1])
async def test_failed_replay_needs_the_key_of_the_original_period(shop: Shop, days_later: int) -> None:
    first, second = await fail_digests(shop, 2)
    await shop.work(days_later * DAY)
    replay = await shop.fail(first.replay(), "digest")
    await shop.fail(second.replay())
    for command in (shop.runs.retry, shop.runs.replay):
        with pytest.raises(aj.DuplicateRun):
            await command(replay.id)
    await shop.work()
    assert effects == ["digest"]


async def test_failed_replay_is_replayed_if_its_key_is_free(shop: Shop) -> None:
    [failed] = await fail_digests(shop, 1)
    replay = await shop.fail(failed.replay(), "digest")
    await shop.fail(replay.replay())
    assert effects == ["digest"]


async def test_replay_leaves_the_key_of_the_next_period_free(shop: Shop) -> None:
    [failed] = await fail_digests(shop, 1)
    await shop.work(DAY)
    await shop.fail(failed.replay())
    await shop.fail(digest.dispatch("digest"))
    assert effects == ["digest", "digest"]


async def test_each_tenant_has_its_own_replay(shop: Shop) -> None:
    for tenant in ("acme", "globex"):
        await shop.fail(digest.options(tenant=tenant).dispatch("digest"), "digest")
    await shop.runs.replay_many(everything=True)
    await shop.work()
    assert effects == ["digest", "digest"]


async def test_edited_replay_holds_no_key(shop: Shop) -> None:
    [failed] = await fail_digests(shop, 1)
    await shop.runs.replay(failed.id, payload={"item": "correction"})
    await shop.fail(digest.dispatch("digest"))
    await shop.fail(digest.dispatch("correction"))
    assert sorted(effects) == ["correction", "correction", "digest"]


async def test_replay_holds_a_key_without_a_period_until_it_finishes(shop: Shop) -> None:
    failed = await shop.fail(account.dispatch("account"), "account")
    replay = await failed.replay(delay=60)
    assert (await account.dispatch("account")).id == replay.id
    await shop.work(100)
    await shop.fail(account.dispatch("account"))
    assert effects == ["account", "account"]


async def test_blocked_replay_acquires_its_key_when_it_is_ready(shop: Shop) -> None:
    first = await charge.options(delay=60).dispatch("charge")
    blocked = await digest.options(after=first).dispatch("digest")
    await blocked.cancel()
    await shop.fail(digest.dispatch("digest"))
    await blocked.replay()
    await shop.work(100)
    assert effects == ["digest", "charge"]


async def test_replay_is_refused_while_a_newer_payload_waits(shop: Shop) -> None:
    canceled = await price.options(delay=60).dispatch(1, "old")
    await canceled.cancel()
    await price.options(delay=60).dispatch(1, "new")
    with pytest.raises(aj.DuplicateRun):
        await canceled.replay()
    await shop.work(100)
    assert effects == ["new"]


async def test_replay_of_a_run_that_has_released_its_key_needs_none(shop: Shop) -> None:
    failed = await shop.fail(price.dispatch(1, "old"), "old")
    await price.options(delay=60).dispatch(1, "new")
    await failed.replay()
    await shop.work(100)
    assert effects == ["old", "new"]
