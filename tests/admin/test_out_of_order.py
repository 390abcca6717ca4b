"""A dead letter needs an override once a later run of its `Ordered` key has started and has not failed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from sqlalchemy import select, text, update

import actorjobs as aj
from actorjobs._store.schema.tables import OrderRank, limit_keys, runs
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import polling

done: list[str] = []
failing: set[str] = set()


@aj.job("late:apply", limits=aj.Ordered(by="account"), retries=1, retry_delay=10)
async def apply(event: str, account: int | None = 7) -> None:
    if event in failing:
        raise ConnectionError
    done.append(event)


@pytest.fixture(autouse=True)
def reset() -> None:
    done.clear()
    failing.clear()


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    async with JobHarness(apply, store=every_url) as harness:
        yield harness


async def fail(harness: JobHarness, event: str, account: int | None = 7) -> str:
    failing.add(event)
    run = await apply.dispatch(event, account)
    await harness.advance(11)
    failing.clear()
    return run.id


@pytest.mark.slow_variants
@pytest.mark.parametrize("later", ["purged", "deleted", "succeeded", "retrying"])
async def test_overtaken_dead_letter_is_refused(harness: JobHarness, later: str) -> None:
    admin = harness.runtime.runs
    dead_id = await fail(harness, "A")
    if later == "retrying":
        failing.add("B")
    run = await apply.dispatch("B")
    await harness.advance(2)
    failing.clear()
    if later == "deleted":
        await admin.delete(run.id)
    elif later == "purged":
        await harness.runtime.store.retention.purge({aj.RunState.SUCCEEDED: 1}, 100)
        assert not await admin.list(state="succeeded")
    advice = f"To apply it late, use `runs retry {dead_id} --force`. To drop it, use `runs cancel {dead_id}`."
    for recover in (admin.retry, admin.replay):
        with pytest.raises(aj.RunStateConflict, match=advice):
            await recover(dead_id)
    assert advice in " ".join((await admin.explain(dead_id)).reasons)

    failing.add("A")
    replay = await admin.replay(dead_id, force=True)
    await harness.advance(30)
    failing.clear()
    with pytest.raises(aj.RunStateConflict, match="out of order"):
        await admin.retry(replay.id)
    await admin.retry(replay.id, force=True)
    await harness.drain()
    assert done == ["B", "A"]


async def test_runs_that_nothing_has_overtaken_recover_in_order(harness: JobHarness) -> None:
    admin = harness.runtime.runs
    earlier = await apply.dispatch("0")
    for event, account in (("A", 7), ("B", 7), ("x", None)):
        await fail(harness, event, account)
    deleted_id = await fail(harness, "C")
    others = [await apply.dispatch("y", None), await apply.dispatch("z", 8)]
    await harness.drain()
    for run_id in (earlier.id, deleted_id, *(run.id for run in others)):
        await admin.delete(run_id)
    done.clear()
    assert (await admin.retry_many(job="late:apply")).done == 3
    await harness.drain()
    assert [event for event in done if event != "x"] == ["A", "B"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_later_deleted", [False, True])
async def test_dropped_dead_letter_is_refused_once_overtaken(harness: JobHarness, is_later_deleted: bool) -> None:
    admin = harness.runtime.runs
    dropped_id, other_id = await fail(harness, "A"), await fail(harness, "x", 8)
    later = await apply.dispatch("B")
    await harness.drain()
    await admin.cancel(dropped_id)
    await admin.cancel(other_id)
    if is_later_deleted:
        await admin.delete(later.id)
    for recover in (admin.retry, admin.replay):
        with pytest.raises(aj.RunStateConflict, match="out of order"):
            await recover(dropped_id)
    assert (await admin.retry_many(state="canceled")).done == 1
    await harness.drain()
    await admin.retry(dropped_id, force=True)
    await harness.drain()
    assert done == ["B", "x", "A"]


async def test_cancellation_of_a_run_that_never_failed_can_be_undone(harness: JobHarness) -> None:
    admin = harness.runtime.runs
    await harness.runtime.queues.pause("default")
    run_id = (await apply.dispatch("A")).id
    await admin.cancel(run_id)
    await harness.runtime.queues.resume("default")
    await apply.dispatch("B")
    await harness.drain()
    assert "repeating it applies it out of order" in " ".join((await admin.explain(run_id)).reasons)
    assert (await admin.retry(run_id)).state == "queued"


@pytest.mark.slow
async def test_bulk_and_batch_retries_report_overtaken_runs(
    harness: JobHarness, caplog: pytest.LogCaptureFixture
) -> None:
    runtime = harness.runtime
    failing.update("AB")
    async with runtime.batch("events") as batch:
        await batch.dispatch_many([apply.envelope(event) for event in "ABC"])
    await harness.advance(30)
    failing.clear()
    await runtime.batches.retry(batch.id)
    assert f"batches retry {batch.id} --force" in caplog.text
    for recover in (runtime.runs.retry_many, runtime.runs.replay_many):
        result = await recover(job="late:apply")
        assert (result.done, len(result.failed)) == (0, 2)
        assert result.notes[0].startswith("Left 2 runs unchanged")
        assert all(words in result.notes[0] for words in ("out of order", "--force", "runs cancel"))
    assert (await runtime.runs.retry_many(job="late:apply", force=True)).done == 2
    await harness.drain()
    assert done == list("CAB")


async def test_forced_retry_of_a_batch_recovers_overtaken_runs(harness: JobHarness) -> None:
    failing.update("A")
    async with harness.runtime.batch("events") as batch:
        await batch.dispatch_many([apply.envelope(event) for event in "AB"])
    await harness.advance(30)
    failing.clear()
    await harness.runtime.batches.retry(batch.id, force=True)
    await harness.advance(1)
    assert done == list("BA")
    assert (await harness.runtime.batches.get(batch.id)).state == "succeeded"


async def test_retry_waits_for_a_concurrent_claim(postgres_url: str) -> None:
    async with JobHarness(apply, store=postgres_url) as harness:
        runtime = harness.runtime
        dead_id = await fail(harness, "A")
        await runtime.queues.pause("default")
        later = await apply.dispatch("B")
        async with runtime.store.engine.begin() as claim:
            await claim.execute(select(limit_keys).with_for_update())
            position = {"order_at": runs.c.inserted_at, "order_inserted_at": runs.c.inserted_at}
            await claim.execute(
                update(runs).where(runs.c.id == later.id).values(**position, order_rank=OrderRank.STARTED.value)
            )
            retry = asyncio.create_task(runtime.runs.retry(dead_id))
            blocked = text("SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))")
            async for _ in polling():
                if retry.done() or await claim.scalar(blocked):
                    break
        with pytest.raises(aj.RunStateConflict, match="out of order"):
            await retry


@aj.job("late:push", unique=aj.Unique(["product"], on_conflict="replace"), limits=aj.Ordered(by="shop"), retries=0)
async def push(product: str, cents: int, shop: int = 7) -> None:
    if product in failing:
        raise ConnectionError
    done.append(product)


async def test_deleted_run_of_another_product_is_not_a_newer_payload(every_url: str) -> None:
    async with JobHarness(push, store=every_url) as harness:
        admin = harness.runtime.runs
        failing.add("A")
        dead = await push.dispatch("A", 100)
        later = await push.dispatch("B", 200)
        await harness.drain()
        failing.clear()
        await admin.delete(later.id)
        with pytest.raises(aj.RunStateConflict, match="out of order"):
            await admin.retry(dead.id)
        await admin.retry_many(state="dead_lettered", force=True)
        await harness.drain()
    assert done == ["B", "A"]
