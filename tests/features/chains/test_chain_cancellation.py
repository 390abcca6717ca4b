"""Canceling a chain's handle stops the links that nothing else needs, and a retry or a replay undoes that."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs.testing import RecordingDispatcher
from actorjobs.testing.harness import JobHarness
from tests.store.conformance.support import statements
from tests.support.waiting import becomes, until

done: list[str] = []
shop: dict[str, Any] = {}


@aj.job("orders:work", retries=0)
async def work(name: str) -> None:
    if name == shop.get("fails"):
        raise ConnectionError
    done.append(name)


@aj.job("orders:extract", unique=aj.Unique())
async def extract(name: str) -> None:
    done.append(name)


@aj.job("orders:hang")
async def hang() -> None:
    done.append("started")
    await asyncio.Event().wait()


@aj.job("orders:end")
async def end(ctx: aj.JobContext) -> None:
    await work.handle(shop["chain"]).cancel()
    done.append(f"ended {(await work.handle(ctx.run_id).run()).cancel_requested_at}")


@aj.job("orders:saga")
async def saga(ctx: aj.DurableContext) -> None:
    async def book(name: str) -> None:
        done.append(name)

    await ctx.step("charge", book, "charge")
    try:
        await ctx.sleep("wait", 60)
    except aj.RunCanceled:
        await ctx.compensate("refund", book, "refund")
        raise


@aj.job("orders:place")
async def place() -> None:
    await order(idempotency_key="k").dispatch()


JOBS = [work, extract, hang, end, saga, place]


@pytest.fixture(autouse=True)
def reset() -> None:
    done.clear()
    shop.clear()


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    async with JobHarness(*JOBS, store=every_url) as harness:
        yield harness


def order(**options: Any) -> aj.Chain[None]:
    return aj.chain(work.options(delay=10, **options).step("reserve"), work.step("charge"), work.step("ship"))


@pytest.mark.parametrize("recovery", ["retry", "replay"])
async def test_cancellation_by_id_stops_every_link_until_it_is_undone(harness: JobHarness, recovery: str) -> None:
    run_id = (await order().dispatch()).id
    await harness.runtime.runs.cancel(run_id)
    await harness.advance(20)
    assert done == []
    await getattr(harness.runtime.runs, recovery)(run_id)
    await harness.advance(20)
    assert done == ["reserve", "charge", "ship"]


@pytest.mark.slow
@pytest.mark.parametrize("recovery", ["retry", "replay"])
async def test_restoring_a_chain_takes_no_more_statements_per_link_if_it_is_long(runs_url: str, recovery: str) -> None:
    per_link: list[float] = []
    async with aj.Runtime(store=runs_url, jobs=JOBS).client() as client:
        for length in (10, 40):
            handle = await aj.chain(*(work.step(str(number)) for number in range(length))).dispatch()
            await handle.cancel()
            with statements() as executed:
                await getattr(client.runs, recovery)(handle.id)
            per_link.append(len(executed) / length)
            assert not await client.runs.list(state="canceled", replayed=False)
    short, long = per_link
    assert long < short * 1.1


@pytest.mark.slow
async def test_retrying_an_early_link_of_a_long_chain_restores_the_links_before_it(runs_url: str) -> None:
    async with aj.Runtime(store=runs_url, jobs=JOBS).client() as client:
        handle = await aj.chain(*(work.step(str(number)) for number in range(120))).dispatch()
        first = await handle.current()
        ids = sorted(run.id for run in await client.runs.list(limit=120))
        await handle.cancel()
        await client.runs.retry(ids[5])
        assert (await client.runs.get(first.id)).state == "queued"


async def test_dead_letter_is_canceled_so_that_a_bulk_retry_skips_it(harness: JobHarness) -> None:
    shop["fails"] = "charge"
    handle = await order().dispatch()
    await harness.advance(20)
    await handle.cancel()
    shop.clear()
    assert (await harness.runtime.runs.retry_many(everything=True)).matched == 0
    await harness.runtime.runs.retry(handle.id)
    await harness.advance(20)
    assert done == ["reserve", "charge", "ship"]


async def test_retry_leaves_a_link_that_was_canceled_separately(harness: JobHarness) -> None:
    handle = await order(tags=["first"]).dispatch()
    await handle.cancel()
    [first] = await harness.runtime.runs.list(tag="first")
    await harness.runtime.runs.cancel(first.id)
    await harness.runtime.runs.retry(handle.id)
    await harness.advance(20)
    assert done == []


async def test_runs_in_after_are_spared(harness: JobHarness) -> None:
    other = await work.options(delay=5).dispatch("other")
    await (await aj.chain(work.options(after=other).step("charge"), work.step("ship")).dispatch()).cancel()
    await harness.advance(20)
    assert done == ["other"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("job", [extract.options(delay=5), work.options(delay=5, idempotency_key="k")])
async def test_link_that_a_dispatch_has_joined_is_spared(
    harness: JobHarness, job: Any, in_transaction: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncSession(harness.runtime.store.engine) as session:
        tx = session if in_transaction else None
        handle = await aj.chain(job.step("shared"), work.step("ship")).dispatch(tx=tx)
        await session.commit()
        joined = await job.options(tx=tx).dispatch("shared")
        await session.commit()
    await handle.cancel()
    await harness.advance(20)
    assert done == ["shared"]
    assert f"another run or caller needs: run {joined.id}" in caplog.text


async def test_shared_link_stops_with_its_last_chain_and_returns_with_any(harness: JobHarness) -> None:
    first, second = [await aj.chain(extract.options(delay=5).step("x"), work.step(name)).dispatch() for name in "ab"]
    await first.cancel()
    assert len(await harness.runtime.runs.list(state="canceled")) == 1
    await second.cancel()
    await harness.advance(20)
    assert done == []
    await harness.runtime.runs.retry(first.id)
    await harness.advance(20)
    assert done == ["x", "a"]


async def test_batch_still_cancels_a_link_that_its_own_dispatch_has_joined(harness: JobHarness) -> None:
    job = extract.options(delay=5)
    async with harness.runtime.batch("documents") as batch:
        handle = await batch.dispatch(aj.chain(job.step("x"), work.step("ship")))
        joined = await batch.dispatch(job, "x")
    await handle.cancel()
    assert (await joined.run()).state == "scheduled"
    await harness.runtime.batches.cancel(batch.id)
    assert (await joined.run()).state == "canceled"


async def test_link_that_waits_for_a_duplicate_is_canceled_without_it(harness: JobHarness) -> None:
    unique = saga.options(unique=aj.Unique())
    duplicate = await unique.dispatch()
    await harness.drain()
    handle = await aj.chain(work.step("write"), unique.step(), work.step("ship")).dispatch()
    await harness.advance(1)
    await handle.cancel()
    await harness.advance(200)
    assert done == ["charge", "write"]
    assert (await duplicate.run()).state == "succeeded"


async def test_saga_compensates_and_only_a_replay_starts_it_over(harness: JobHarness) -> None:
    handle = await aj.chain(saga.step(), work.step("pack"), work.step("ship")).dispatch()
    await harness.drain()
    await handle.cancel()
    await harness.advance(1)
    with pytest.raises(aj.RunStateConflict, match="replay"):
        await harness.runtime.runs.retry(handle.id)
    replay = await harness.runtime.runs.replay(handle.id)
    await harness.advance(1)
    await replay.cancel()
    await harness.advance(1)
    await harness.runtime.runs.replay(replay.id)
    await harness.advance(100)
    assert done == ["charge", "refund", "charge", "refund", "charge", "pack", "ship"]


async def test_running_link_is_stopped(runs_url: str) -> None:
    async with aj.Runtime(store=runs_url, jobs=JOBS) as runtime:
        handle = await aj.chain(hang.step(), work.step("ship")).dispatch()
        await until(lambda: done)
        await handle.cancel()

        async def has_stopped() -> bool:
            return len(await runtime.runs.list(state="canceled")) == 2

        await becomes(has_stopped)


async def test_retry_is_refused_while_a_link_is_stopping(runs_url: str) -> None:
    async with JobHarness(*JOBS, store=runs_url, namespace="default") as harness:
        handle = await aj.chain(saga.step(), work.step("ship")).dispatch()
        await harness.drain()
    async with aj.Runtime(store=runs_url, jobs=JOBS).client() as client:
        await client.runs.cancel(handle.id)
        with pytest.raises(aj.RunStateConflict, match="still being canceled"):
            await client.runs.retry(handle.id)


async def test_link_can_end_its_own_chain(harness: JobHarness) -> None:
    shop["chain"] = (await aj.chain(end.options(delay=1).step(), work.step("charge"), work.step("ship")).dispatch()).id
    await harness.advance(5)
    assert done == ["ended None"]


async def test_tenant_cancels_only_its_own_chain(harness: JobHarness) -> None:
    with aj.tenant("acme"):
        own = await aj.chain(extract.options(delay=5).step("x"), work.step("acme")).dispatch()
    with aj.tenant("globex"):
        await aj.chain(extract.options(delay=5).step("x"), work.step("globex")).dispatch()
        with pytest.raises(aj.PolicyDenied):
            await harness.runtime.runs.cancel(own.id)
    with aj.tenant("acme"):
        await harness.runtime.runs.cancel(own.id)
    await harness.advance(20)
    assert done == ["x", "globex"]


async def test_link_that_the_policy_protects_is_spared(runs_url: str, caplog: pytest.LogCaptureFixture) -> None:
    class Policy:
        def allows(self, access: aj.Access) -> bool:
            return (access.action, access.job) != ("cancel", extract.name)

    async with aj.Runtime(store=runs_url, jobs=JOBS, policy=Policy()).client() as client:
        await (await aj.chain(extract.step("x"), work.step("charge"), work.step("ship")).dispatch()).cancel()
        assert [run.job for run in await client.runs.list(state="canceled")] == [work.name, work.name]
    assert "which you may not cancel" in caplog.text


async def test_bulk_cancellation_reports_the_links_that_continue(harness: JobHarness) -> None:
    handles = [await aj.chain(extract.options(delay=5).step(name), work.step("ship")).dispatch() for name in "ab"]
    [note] = (await harness.runtime.runs.cancel_many(job=work.name, limit=1)).notes
    assert f"links before run {handles[0].id} continue" in note
    await handles[0].cancel()
    assert (await harness.runtime.runs.cancel_many(everything=True)).notes == ()
    await harness.advance(20)
    assert done == []


async def test_recording_dispatcher_follows_the_same_rules() -> None:
    with RecordingDispatcher() as recorder:
        other = await work.dispatch("other")
        await (await aj.chain(work.options(after=other).step("charge"), work.step("ship")).dispatch()).cancel()
        shared = await aj.chain(extract.step("x"), work.step("publish")).dispatch()
        joined = await extract.dispatch("x")
        await shared.cancel()
        charge = work.handle(recorder.dispatches[1].envelope.id)
        assert [(await handle.run()).state for handle in (other, charge, joined)] == ["queued", "canceled", "queued"]


@pytest.mark.parametrize("ending", ["expired", "canceled"])
async def test_cancellation_passes_a_link_that_has_ended(harness: JobHarness, ending: str) -> None:
    pack = work.options(tags=["middle"], expires_in=20 if ending == "expired" else 1000).step("pack")
    handle = await aj.chain(work.options(delay=50).step("charge"), pack, work.step("ship")).dispatch()
    await harness.advance(30)
    await harness.runtime.runs.cancel_many(tag="middle")
    [middle] = await harness.runtime.runs.list(tag="middle", state=ending)
    await handle.cancel()
    await harness.advance(100)
    assert done == []
    await harness.runtime.runs.retry(middle.id)
    await harness.advance(1)
    assert done == ["charge", "pack"]


async def test_handle_cancels_its_chain_again_after_a_replay(harness: JobHarness) -> None:
    handle = await order().dispatch()
    replayed_id = handle.id
    for _ in range(2):
        await handle.cancel()
        replayed_id = (await harness.runtime.runs.replay(replayed_id)).id
    assert (await harness.runtime.runs.cancel(handle.id)).id == replayed_id
    await harness.advance(20)
    assert done == []


async def test_repeated_cancellation_spares_a_chain_that_was_dispatched_in_its_place(harness: JobHarness) -> None:
    handle = await order(idempotency_key="k").dispatch()
    await handle.cancel()
    await order(idempotency_key="k").dispatch()
    await handle.cancel()
    await harness.advance(20)
    assert done == ["reserve", "charge", "ship"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("recovery", ["retry", "replay"])
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_recovery_is_refused_if_another_dependency_would_cancel_a_link(
    harness: JobHarness, recovery: str, is_deleted: bool
) -> None:
    runs = harness.runtime.runs
    approval = await work.options(delay=5).dispatch("approve")
    ship = work.options(after=approval).step("ship")
    handle = await aj.chain(work.options(delay=10).step("charge"), ship).dispatch()
    await handle.cancel()
    await approval.cancel()
    if is_deleted:
        await runs.delete(approval.id)
    with pytest.raises(aj.RunStateConflict, match=approval.id):
        await getattr(runs, recovery)(handle.id)
    await harness.advance(20)
    assert done == []
    if not is_deleted:
        await runs.retry(approval.id)
        await getattr(runs, recovery)(handle.id)
        await harness.advance(20)
        assert sorted(done) == ["approve", "charge", "ship"]


@pytest.mark.parametrize("owner", ["batch", "parent"])
async def test_owner_cancels_a_link_whose_key_was_repeated_from_outside(harness: JobHarness, owner: str) -> None:
    async with harness.runtime.batch("orders") as batch:
        handle = await batch.dispatch(order(idempotency_key="k")) if owner == "batch" else await place.dispatch()
    await harness.advance(1)
    await work.options(delay=10, idempotency_key="k").dispatch("reserve")
    if owner == "batch":
        await harness.runtime.batches.cancel(batch.id)
    else:
        await harness.runtime.runs.cancel(handle.id, children=True)
    await harness.advance(20)
    assert done == []


async def follow_advice(harness: JobHarness, advice: str) -> None:
    [run_id] = re.findall(r"`runs retry (\S+)`", advice)
    await harness.runtime.runs.retry(run_id)
    await harness.advance(20)


@pytest.mark.slow_variants
@pytest.mark.parametrize("recovery", ["retry_many", "replay_many"])
@pytest.mark.parametrize("delay", [0, 20])
async def test_bulk_recovery_of_a_handle_names_the_command(harness: JobHarness, recovery: str, delay: int) -> None:
    handle = await aj.chain(work.options(delay=10).step("reserve"), work.step("charge"), extract.step("x")).dispatch()
    await handle.cancel()
    result = await getattr(harness.runtime.runs, recovery)(job=extract.name, state="canceled")
    if delay:
        await harness.advance(delay)
    await follow_advice(harness, " ".join(result.notes))
    assert done == ["reserve", "charge", "x"]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("canceled", "retried"), [(2, 0), (2, 1), (1, 2), (1, 0), (0, 2)])
async def test_retry_of_another_link_names_the_command(
    harness: JobHarness, canceled: int, retried: int, caplog: pytest.LogCaptureFixture
) -> None:
    await order().dispatch()
    links = (await harness.runtime.runs.list())[::-1]
    await harness.runtime.runs.cancel(links[canceled].id)
    await harness.advance(1)
    await harness.runtime.runs.retry(links[retried].id)
    await harness.advance(20)
    await follow_advice(harness, caplog.text)
    assert done == ["reserve", "charge", "ship"]
    assert caplog.text.count("A chain cannot finish") == 1


async def test_retry_of_a_blocked_handle_names_the_failed_link(harness: JobHarness) -> None:
    shop["fails"] = "reserve"
    handle = await order().dispatch()
    await harness.advance(20)
    shop.clear()
    with pytest.raises(aj.RunStateConflict) as refusal:
        await harness.runtime.runs.retry(handle.id)
    await follow_advice(harness, str(refusal.value))
    assert done == ["reserve", "charge", "ship"]
