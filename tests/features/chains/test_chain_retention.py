"""Chains that have lost links to retention."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import pairwise
from typing import Any

import pytest
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._runtime.internals import get_store
from actorjobs._store.schema.tables import dependencies, runs
from actorjobs.testing.harness import JobHarness
from tests.store.conformance.retention import purge
from tests.store.databases import opening
from tests.store.growth.history import add_rows, add_runs
from tests.store.growth.test_plans import TABLE_SIZE, forbid_scans

done: list[str] = []


@aj.job("orders:reserve")
async def reserve(order: int) -> int:
    done.append("reserve")
    return order


@aj.job("orders:refund")
async def refund(order: int) -> int:
    done.append("refund")
    return order


@aj.job("orders:charge")
async def charge(order: int) -> int:
    done.append("charge")
    return order


@aj.job("orders:ship")
async def ship(order: int) -> int:
    done.append("ship")
    return order


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    done.clear()
    async with JobHarness(reserve, refund, charge, ship, store=every_url) as harness:
        yield harness


async def sweep(harness: JobHarness) -> None:
    """Perform the due runs, and delete those that have their own retention, in one sweep."""
    await harness.advance(5)
    await purge(get_store(harness.runtime), {})


async def count_rows(harness: JobHarness) -> tuple[int, int]:
    """Return the number of runs and of dependencies."""
    query = select(*(select(func.count()).select_from(table).scalar_subquery() for table in (runs, dependencies)))
    async with AsyncSession(harness.runtime.store.engine) as session:
        run_count, dependency_count = (await session.execute(query)).one()
    return run_count, dependency_count


def order(first: Any = reserve, **second: Any) -> aj.types.Chain[int]:
    head = first.options(idempotency_key="order-7", retention=1).step(7)
    return aj.chain(head, charge.options(**second).step(), ship.step())


async def test_canceled_chain_is_deleted_at_once(harness: JobHarness) -> None:
    links = [charge.options(retention=1).step() for _ in range(20)]
    first = reserve.options(delay=10, retention=1).step(7)
    handle = await aj.chain(first, *links, ship.options(retention=1).step()).dispatch()
    await handle.cancel()
    await sweep(harness)
    assert await count_rows(harness) == (0, 0)


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", ["orders:charge", "orders:ship"])
async def test_retried_link_is_canceled_again_if_its_predecessor_is_deleted(harness: JobHarness, job: str) -> None:
    handle = await aj.chain(reserve.options(delay=10, retention=1).step(7), charge.step(), ship.step()).dispatch()
    await handle.cancel()
    await sweep(harness)
    [link] = (await harness.runtime.runs.list(job=job)).runs
    await harness.runtime.runs.retry(link.id)
    await harness.advance(20)
    last, second = (await harness.runtime.runs.list()).runs
    assert (done, second.state, last.state) == ([], "canceled", "canceled")
    assert "which was deleted" in (second.reason or "")


async def test_canceled_link_keeps_its_input(harness: JobHarness) -> None:
    gate = await refund.options(delay=1000).dispatch(0)
    second = charge.options(after=gate).step()
    handle = await aj.chain(reserve.options(retention=1).step(7), second).dispatch()
    await harness.advance(1)
    await handle.cancel()
    await sweep(harness)
    await harness.runtime.runs.retry(handle.id)
    await harness.advance(1000)
    assert await handle.result() == 7


@pytest.mark.parametrize(
    "second", [{}, {"retention": 1}, {"idempotency_key": "charge-7"}, {"unique": aj.Unique(while_="queued")}], ids=str
)
@pytest.mark.slow_variants
@pytest.mark.parametrize("in_transaction", [False, True])
async def test_keyed_chain_is_not_repeated_after_its_first_link_is_deleted(
    harness: JobHarness, second: dict[str, Any], in_transaction: bool
) -> None:
    chain = order(**second)
    handle = await chain.dispatch()
    await sweep(harness)
    remaining = await count_rows(harness)
    assert remaining[0] < 3
    for repeat in (order(**second), chain):
        async with AsyncSession(harness.runtime.store.engine) as session:
            repeated = await repeat.dispatch(tx=session if in_transaction else None)
            await session.commit()
        assert (repeated.id, repeated.existing) == (handle.id, True)
        assert await count_rows(harness) == remaining
    await harness.advance(5)
    assert done == ["reserve", "charge", "ship"]


async def test_discarded_unique_link_leaves_nothing_in_a_transaction(harness: JobHarness) -> None:
    for _ in range(2):
        first = reserve.options(idempotency_key="order-7", retention=1, unique=aj.Unique(while_="queued"))
        async with AsyncSession(harness.runtime.store.engine) as session:
            await aj.chain(first.step(7), charge.step()).dispatch(tx=session)
            await session.commit()
        await sweep(harness)
        assert (done, await count_rows(harness)) == (["reserve", "charge"], (1, 0))


async def test_chain_that_starts_with_another_job_conflicts_with_a_finished_chain(harness: JobHarness) -> None:
    await order().dispatch()
    await harness.advance(0.5)
    assert done == ["reserve", "charge", "ship"]
    with pytest.raises(aj.IdempotencyConflict, match="another chain"):
        await order(refund).dispatch()
    assert await count_rows(harness) == (3, 0)


@pytest.mark.parametrize("second", [refund, charge])
async def test_chain_that_differs_in_a_remaining_link_conflicts(harness: JobHarness, second: Any) -> None:
    await order().dispatch()
    await sweep(harness)
    link = second.step(8) if second is charge else second.step()
    with pytest.raises(aj.IdempotencyConflict):
        await aj.chain(reserve.options(idempotency_key="order-7").step(7), link, ship.step()).dispatch()
    assert await count_rows(harness) == (2, 0)


async def test_key_of_another_tenant_or_of_a_single_run_is_no_conflict(harness: JobHarness) -> None:
    with aj.tenant("acme"):
        handle = await order().dispatch()
        await refund.options(idempotency_key="order-7").dispatch(7)
    await sweep(harness)
    with aj.tenant("globex"):
        assert not (await order(refund).dispatch()).existing
    with aj.tenant("acme"):
        assert (await order().dispatch()).id == handle.id
    await harness.advance(5)
    assert (done.count("reserve"), done.count("ship")) == (1, 2)


async def test_repeated_chain_joins_a_batch(harness: JobHarness) -> None:
    await order().dispatch()
    await sweep(harness)
    async with harness.runtime.batch("orders", then=refund.envelope(0)) as batch:
        await batch.dispatch(order())
    await harness.advance(5)
    assert done == ["reserve", "charge", "ship", "refund"]


@pytest.mark.long
async def test_purge_of_a_canceled_chain_reads_no_other_runs(any_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with opening(any_url) as open_store:
        store = await open_store("default", aj.VirtualClock())
        run_ids = await add_runs(store, TABLE_SIZE, state="canceled", is_intermediate=True)
        edges = [{"depends_on_id": first, "dependent_id": second} for first, second in pairwise(run_ids)]
        await add_rows(store, dependencies, edges)
        await forbid_scans(store, monkeypatch)
        assert (await store.retention.purge({aj.RunState.CANCELED: 0}, 5)).deleted == 5
        assert await store.retention.overdue({aj.RunState.CANCELED: 0}) > 0
