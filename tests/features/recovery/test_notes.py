"""Warn about a postponement from a process without the job, and about a queue without a worker."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime, timedelta

import pytest
from pydantic import BaseModel

import actorjobs as aj
from tests.features.recovery.shop import Shop, charge, effects, failing, post, price


class Item(BaseModel):
    item: str


def due_in(shop: Shop, seconds: float) -> datetime:
    return shop.clock.now() + timedelta(seconds=seconds)


def connect(url: str, shop: Shop) -> aj.Runtime:
    """Return a runtime that has none of the shop's jobs."""
    return aj.Runtime(store=url, namespace=shop.runtime.settings.namespace, clock=shop.clock)


@pytest.fixture
async def operator(every_url: str, shop: Shop) -> AsyncIterator[aj.Runtime]:
    await shop.work(0)  # The worker's first claim would race with the operator.
    runtime = connect(every_url, shop)
    async with runtime.client():
        yield runtime


async def move(shop: Shop, runtime: aj.Runtime, command: str, seconds: float) -> None:
    """Move a new run that is due in a minute."""
    handle = await shop.runtime.dispatch(charge.options(delay=60).envelope("a"))
    if "replay" in command:
        await handle.cancel()
    match command:
        case "reschedule":
            await runtime.runs.reschedule(handle.id, due_in(shop, seconds))
        case "reschedule_many":
            await runtime.runs.reschedule_many(job="shop:charge", state="scheduled", run_at=due_in(shop, seconds))
        case "replay":
            await runtime.runs.replay(handle.id, delay=seconds)
        case "replay_many":
            await runtime.runs.replay_many(job="shop:charge", state="canceled", delay=seconds)


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["reschedule", "reschedule_many", "replay", "replay_many"])
async def test_postponing_without_the_job_warns_once(
    shop: Shop, operator: aj.Runtime, command: str, caplog: pytest.LogCaptureFixture
) -> None:
    await move(shop, shop.runtime, command, 90)
    await move(shop, operator, command, 30)
    assert caplog.messages == []
    for _ in range(2):
        await move(shop, operator, command, 90)
        [warning] = caplog.messages
        assert "'shop:charge' was postponed without checking the job's order and deadline" in warning
    await shop.work(100)
    assert effects == ["a"] * 4


async def test_each_runtime_warns_and_each_bulk_result_has_the_note(
    every_url: str, shop: Shop, operator: aj.Runtime, caplog: pytest.LogCaptureFixture
) -> None:
    await move(shop, operator, "reschedule", 90)
    result = await operator.runs.reschedule_many(job="shop:charge", state="scheduled", run_at=due_in(shop, 100))
    [note] = result.notes
    assert caplog.messages == [note]
    other = connect(every_url, shop)
    async with other.client():
        await move(shop, other, "reschedule", 90)
    assert caplog.messages == [note, note]


async def test_rescheduling_with_the_job_restores_the_order(shop: Shop, operator: aj.Runtime) -> None:
    first = await operator.dispatch(aj.JobRef("shop:post", Item, None).envelope(Item(item="first")))
    for runtime in (operator, shop.runtime):
        await runtime.runs.reschedule(first.id, due_in(shop, 60))
    await shop.runtime.dispatch(post.envelope("second"))
    await shop.work(100)
    assert effects == ["first", "second"]


async def test_debounced_run_can_be_postponed_without_the_job(shop: Shop, operator: aj.Runtime) -> None:
    handle = await shop.runtime.dispatch(price.options(delay=10).envelope(1, "a"))
    await operator.runs.reschedule(handle.id, due_in(shop, 60))
    await shop.work(59)
    assert effects == []
    await shop.work()
    assert effects == ["a"]


async def test_payload_that_would_lose_its_position_is_refused(shop: Shop, operator: aj.Runtime) -> None:
    old = await shop.runtime.dispatch(price.options(delay=80).envelope(1, "old"))
    await old.cancel()
    await operator.runs.retry(old.id)  # The newest payload needs no position.
    await old.cancel()
    await shop.work(1)
    await (await shop.runtime.dispatch(price.options(delay=80).envelope(1, "withdrawn"))).cancel()
    for command in (operator.runs.retry, operator.runs.replay):
        with pytest.raises(aj.RunStateConflict, match=r"overwrite a newer payload.*--app"):
            await command(old.id)
    replay = await operator.runs.replay(old.id, delay=0)
    with pytest.raises(aj.RunStateConflict, match=r"overwrite a newer payload.*--app"):
        await operator.runs.reschedule(replay.id, due_in(shop, 60))
    result = await operator.runs.reschedule_many(job="shop:price", state="queued", run_at=due_in(shop, 60))
    [note] = result.notes
    assert (result.done, len(result.failed), "overwrite a newer payload" in note) == (0, 1, True)

    await shop.runs.reschedule(replay.id, due_in(shop, 60))
    await operator.runs.reschedule(replay.id, due_in(shop, 70))  # The run now has its order key.
    await shop.runtime.dispatch(price.envelope(1, "new"))
    await shop.work(100)
    assert effects == ["old", "new"]


async def test_payload_can_be_retried_without_the_job_once_it_is_due(shop: Shop, operator: aj.Runtime) -> None:
    handle = await shop.runtime.dispatch(price.options(delay=10).envelope(1, "a"))
    await handle.cancel()
    await shop.work(10)
    await operator.runs.retry(handle.id)
    await shop.work()
    assert effects == ["a"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("queue", ["retired", "default"])
@pytest.mark.parametrize("command", ["retry", "replay", "retry_many", "replay_many"])
async def test_recovery_names_a_queue_without_a_worker(
    shop: Shop, operator: aj.Runtime, command: str, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.runtime.queues.pause("default")
    handle = await operator.dispatch(aj.JobRef("shop:charge", Item, None, queue=queue).envelope(Item(item="a")))
    await handle.cancel()
    await shop.work()
    caplog.clear()
    recover = getattr(operator.runs, command)
    if command.endswith("many"):
        notes = (await recover(job="shop:charge", state="canceled")).notes
    else:
        await recover(handle.id)
        notes = caplog.messages
    assert ["queue 'retired'" in note for note in notes] == [True] * (queue == "retired")


async def test_batch_retry_warns_only_without_a_worker(every_url: str, caplog: pytest.LogCaptureFixture) -> None:
    clock = aj.VirtualClock()
    failing.add("a")
    async with aj.Runtime(store=every_url, jobs=[charge], clock=clock) as runtime:
        async with runtime.batch("order") as batch:
            await batch.dispatch(charge, "a")
        await clock.advance(5)
        await runtime.batches.retry(batch.id)
        await clock.advance(5)
    failing.clear()
    assert "No active worker" not in caplog.text
    runtime = aj.Runtime(store=every_url, clock=clock)
    async with runtime.client():
        await runtime.batches.retry(batch.id)
    assert caplog.text.count("No active worker is consuming queue 'default'") == 1
