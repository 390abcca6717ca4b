"""A successor continues the work of a failed run, and repeats none of it."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.streams import without_retracted
from actorjobs.testing.harness import JobHarness
from tests.features.recovery.shop import (
    JOBS,
    Shop,
    charge,
    checkout,
    digest,
    effects,
    fetch_pages,
    import_durably,
    import_pages,
    keyed_parcel,
    parcel,
)


async def read_values(handle: aj.RunHandle[Any]) -> list[Any]:
    return [entry.value async for entry in handle.read_stream()]


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["replay", "bulk replay", "dispatch", "transaction"])
async def test_same_work_continues_at_the_checkpoint(shop: Shop, command: str) -> None:
    keyed = import_pages.options(idempotency_key="catalog", tenant="acme")
    failed = await shop.fail(keyed.dispatch("abc"), "c")
    await import_pages.options(idempotency_key="catalog", tenant="globex").dispatch("xy")
    await shop.work()
    if command == "replay":
        await failed.replay()
    elif command == "bulk replay":
        await shop.runs.replay_many(everything=True)
    elif command == "dispatch":
        await keyed.dispatch("abc")
    else:
        async with shop.runtime.store.engine.begin() as connection:
            await keyed.options(tx=connection).dispatch("abc")
    await shop.work()
    assert effects == ["a", "b", "x", "y", "c"]
    successor = import_pages.handle((await failed.run()).replayed_as or "")
    assert await read_values(failed) == await read_values(successor) == ["a", "b", "c"]


async def test_encrypted_checkpoint_and_stream_are_passed_on(sqlite_url: str) -> None:
    effects.clear()
    keys = aj.Keys(aj.Keys.generate())
    async with JobHarness(import_pages, store=sqlite_url, encryption=keys) as harness:
        shop = Shop(harness)
        failed = await shop.fail(import_pages.dispatch("abc"), "c")
        await failed.replay()
        await shop.work()
        assert effects == await read_values(failed) == ["a", "b", "c"]


async def test_edited_payload_starts_over_and_retracts_the_stream(shop: Shop) -> None:
    failed = await shop.fail(import_pages.dispatch("abc"), "c")
    received = [entry async for entry in failed.read_stream()]
    await shop.runs.replay(failed.id, payload={"pages": "xyz"})
    await shop.work()
    assert effects == ["a", "b", "x", "y", "z"]
    received += [entry async for entry in failed.read_stream(after=received[-1].id)]
    assert [entry.value for entry in without_retracted(received)] == await read_values(failed) == ["x", "y", "z"]


async def test_new_work_starts_without_the_checkpoint(shop: Shop) -> None:
    succeeded = await shop.fail(import_pages.dispatch("ab"))
    repeat = await shop.fail(succeeded.replay(again=True))
    assert effects == ["a", "b", "a", "b"]
    assert [entry.id async for entry in repeat.read_stream()] == [entry.id async for entry in succeeded.read_stream()]


async def test_reader_follows_a_run_that_is_replayed_while_it_reads(shop: Shop) -> None:
    failed = await shop.fail(import_pages.dispatch("abc"), "b")
    stream: Any = failed.read_stream()
    async with aclosing(stream):
        first = await anext(stream)
        await shop.fail(failed.replay())
        assert [first.value, *[entry.value async for entry in stream]] == ["a", "b", "c"]


async def test_checkpoint_of_a_step_forbids_a_replay(shop: Shop) -> None:
    failed = await shop.fail(import_durably.dispatch("abc"), "c")
    with pytest.raises(aj.RunStateConflict, match="steps have taken effect"):
        await failed.replay()
    await shop.recover()
    assert effects == ["a", "b", "c"]


async def test_replay_does_not_repeat_the_work_of_a_period(shop: Shop) -> None:
    failed = await shop.fail(digest.dispatch("monday"), "monday")
    holder = await shop.fail(digest.dispatch("monday"))
    with pytest.raises(aj.DuplicateRun) as refusal:
        await failed.replay()
    assert refusal.value.run_id == holder.id
    assert [run_id for run_id, _ in (await shop.runs.replay_many(everything=True)).failed] == [failed.id]
    await shop.runs.replay(failed.id, payload={"item": "correction"})
    await shop.fail(holder.replay(again=True))
    assert effects == ["monday", "correction", "monday"]


async def test_unique_run_is_replayed_if_its_key_is_free(shop: Shop) -> None:
    failed = await shop.fail(digest.options(tenant="acme").dispatch("monday"), "monday")
    await shop.fail(digest.options(tenant="globex").dispatch("monday"))
    await shop.fail(failed.replay())
    assert effects == ["monday", "monday"]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("remedy", "addresses"),
    [("cancel", ["new address"]), ("wait", ["old address", "new address"]), ("force", ["old address", "new address"])],
)
async def test_rewind_is_refused_while_a_child_is_unfinished(shop: Shop, remedy: str, addresses: list[str]) -> None:
    failed = await shop.fail(parcel.dispatch(), "invoice")
    child = await shop.find("old address")
    with pytest.raises(aj.RunStateConflict, match=f"`runs cancel {child.id}`"):
        await shop.runs.retry(failed.id, from_step="address")
    assert await shop.state(failed) == "dead_lettered"
    if remedy == "cancel":
        await shop.runs.cancel(child.id)
    elif remedy == "wait":
        await shop.work(60)
    await shop.runs.retry(failed.id, from_step="address", force=remedy == "force")
    await shop.work(100)
    assert [effect for effect in effects if effect != "invoice"] == addresses


async def test_rewind_to_a_later_step_ignores_an_unfinished_child(shop: Shop) -> None:
    failed = await shop.fail(parcel.dispatch(), "invoice")
    await shop.runs.retry(failed.id, from_step="invoice")
    await shop.work(100)
    assert effects == ["invoice", "old address"]


async def test_advice_for_a_wrong_payload_leaves_one_charge(shop: Shop) -> None:
    failed = await shop.fail(checkout.dispatch("nowhere"), "nowhere")
    corrected = {"address": "Main Street"}
    with pytest.raises(aj.RunStateConflict, match=f"`runs cancel {failed.id}`, wait until .* and then replay it"):
        await shop.runs.replay(failed.id, payload=corrected)
    await failed.cancel()
    await shop.work()
    await shop.runs.replay(failed.id, payload=corrected)
    await shop.recover()
    assert effects == ["charge", "refund", "charge", "Main Street"]


async def test_advice_for_a_handler_without_a_compensation_leaves_one_charge(shop: Shop) -> None:
    failed = await shop.fail(checkout.dispatch("nowhere", compensates=False), "nowhere")
    with pytest.raises(aj.RunStateConflict, match="If its handler has no compensation, cancel it, undo"):
        await failed.replay()
    await failed.cancel()
    await shop.work()
    with pytest.raises(aj.RunStateConflict, match=r"canceled without compensating.* undo its completed steps yourself"):
        await failed.replay()
    effects.remove("charge")
    await checkout.dispatch("Main Street")
    await shop.recover()
    assert effects == ["charge", "Main Street"]


@pytest.mark.parametrize("while_", ["active", "queued"])
async def test_unique_link_sees_earlier_writes(sqlite_url: str, while_: Any) -> None:
    @aj.job("links:index", unique=aj.Unique(while_=while_))
    async def index() -> None:
        snapshots.append(list(effects))
        await may_finish.wait()

    effects.clear()
    snapshots: list[list[str]] = []
    may_finish = asyncio.Event()
    clock = aj.VirtualClock()
    async with aj.Runtime(store=sqlite_url, jobs=[charge, index], clock=clock):
        await index.dispatch()
        await clock.settle()
        await aj.chain(charge.step("write"), index.step()).dispatch()
        await clock.advance(5)
        may_finish.set()
        await clock.advance(5)
    assert snapshots == [[], ["write"]]


@pytest.mark.parametrize(("is_fetch_keyed", "pages"), [(True, "abc"), (False, "abxyz")])
async def test_chain_link_keeps_the_checkpoint_only_for_the_same_input(
    shop: Shop, is_fetch_keyed: bool, pages: str
) -> None:
    fetch = fetch_pages.options(idempotency_key="listing" if is_fetch_keyed else None)
    keyed = import_pages.options(idempotency_key="catalog")
    await shop.fail(aj.chain(fetch.step(), keyed.step()).dispatch(), "c")
    await aj.chain(fetch.step(), keyed.step()).dispatch()
    await shop.work()
    assert effects == list(pages)


@pytest.mark.parametrize("address", ["old address", "new address"])
async def test_rewind_replaces_a_canceled_child_that_has_a_key(shop: Shop, address: str) -> None:
    failed = await shop.fail(keyed_parcel.dispatch(address), "invoice")
    await shop.runs.cancel((await shop.find("old address")).id)
    await shop.runs.retry(failed.id, from_step="ship")
    await shop.work(100)
    assert effects == ["invoice", address]


@pytest.mark.parametrize("commits", ["before the replay runs", "after the replay has succeeded"])
@pytest.mark.parametrize("state", ["dead_lettered", "canceled"])
async def test_dependency_that_commits_after_a_replay_follows_it(postgres_url: str, state: str, commits: str) -> None:
    """On PostgreSQL, a replay neither sees nor waits for the application's open transaction."""
    effects.clear()
    async with JobHarness(*JOBS, store=postgres_url) as harness:
        shop = Shop(harness)
        payment = await shop.fail(charge.options(delay=60 if state == "canceled" else 0).dispatch("a"), "a")
        if state == "canceled":
            await payment.cancel()
        async with shop.runtime.store.engine.begin() as tx:
            await charge.options(after=payment, tx=tx).dispatch("receipt")
            await shop.runs.replay(payment.id)
            if commits == "after the replay has succeeded":
                await shop.work(90)
                assert effects == ["a"]
        await shop.work(90)
        await shop.work()
    assert effects == ["a", "receipt"]


async def fail_and_lose_the_replay(shop: Shop) -> aj.RunHandle[Any]:
    """Return the dead letter of the key "a", which has outlasted its replay."""
    payment = await shop.fail(charge.options(idempotency_key="a").dispatch("a"), "a")
    replay = await shop.fail(payment.replay(), "a")
    await shop.runs.delete(replay.id)
    return payment


async def test_link_waits_for_a_dead_letter_whose_replay_was_deleted(shop: Shop) -> None:
    payment = await fail_and_lose_the_replay(shop)
    keyed = charge.options(idempotency_key="a", on_failed_key="return")
    await aj.chain(keyed.step("a"), charge.step("receipt")).dispatch()
    await shop.work(90)
    await shop.runs.retry(payment.id, force=True)
    await shop.work()
    assert effects == ["a", "receipt"]


async def test_batch_fails_with_a_dead_letter_whose_replay_was_deleted(shop: Shop) -> None:
    await fail_and_lose_the_replay(shop)
    keyed = charge.options(idempotency_key="a", on_failed_key="return")
    async with shop.runtime.batch("day", then=charge.envelope("report"), catch=charge.envelope("alert")) as batch:
        await batch.dispatch(keyed, "a")
    await aj.chain(keyed.step("a"), charge.step("receipt")).dispatch()
    await shop.work(90)
    assert effects == ["alert"]
