"""An export or a purge covers every kind of record of one tenant, and no other tenant."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin.operators.tenants import TenantData
from actorjobs._runtime.runtime import get_admin

NOTHING = TenantData(run_ids=[], schedules=[], batches=0, shared_runs=0, messages=0)


@aj.job("orders:ship")
async def ship(ctx: aj.DurableContext) -> None: ...


@aj.job("orders:report")
async def report() -> None: ...


@pytest.fixture
async def runtime(sqlite_url: str) -> AsyncGenerator[aj.Runtime]:
    """Give each of two tenants a run in a batch, a schedule, and an early message."""
    async with aj.Runtime(store=sqlite_url, jobs=[ship, report]).client() as runtime:
        for tenant in ("acme", "globex"):
            with aj.tenant(tenant):
                async with runtime.batch("orders", then=report) as batch:
                    await batch.dispatch(ship)
                await runtime.schedules.put(aj.Schedule(f"{tenant}-daily", job=report, cron="0 7 * * *"))
                await runtime.runs.send(ship.key("order-7"), "paid", tenant)
        yield runtime


async def test_export_includes_the_messages_for_future_runs(runtime: aj.Runtime) -> None:
    *runs, message = [record async for record in get_admin(runtime).tenants.export("acme")]
    assert len(runs) == len((await runtime.runs.list(tenant="acme")).runs) > 0
    assert (message["job"], message["run_key"], message["message"].value) == ("orders:ship", "order-7", "acme")


async def test_purge_deletes_the_records_of_one_tenant_without_callbacks(runtime: aj.Runtime) -> None:
    tenants = get_admin(runtime).tenants
    other = await tenants.find("globex")
    run_ids = [run.id for run in await runtime.runs.list(tenant="globex")]
    assert other == TenantData(run_ids=run_ids, schedules=["globex-daily"], batches=1, shared_runs=0, messages=1)

    progress: list[tuple[int, int]] = []
    assert (await tenants.purge("acme", lambda *step: progress.append(step))).done == 1
    assert progress == [(1, 1)]
    assert await tenants.find("acme") == NOTHING
    assert await tenants.find("globex") == other
    entries = {(entry.target, entry.tenant) for entry in await runtime.audit.list(action="delete")}
    assert entries >= {("1 batch of tenant acme", "acme"), ("1 message of tenant acme", "acme")}


async def test_purge_counts_the_batches_of_others_that_it_ends(runtime: aj.Runtime) -> None:
    tenants = get_admin(runtime).tenants
    assert await tenants.list_warnings("acme") == ()
    async with runtime.batch("all tenants") as batch:
        await batch.dispatch(report.options(tenant="acme"))
    [preview] = await tenants.list_warnings("acme")
    [note] = (await tenants.purge("acme", None)).notes
    assert "can keep 1 batch from ever succeeding" in preview
    assert "keeps 1 batch from ever succeeding" in note


@pytest.mark.parametrize("record", [{"schedules": ["daily"]}, {"batches": 1}, {"shared_runs": 1}, {"messages": 1}])
def test_every_other_record_is_more_than_runs(record: dict[str, Any]) -> None:
    assert replace(NOTHING, run_ids=["a"]).has_only_runs
    assert not replace(NOTHING, **record).has_only_runs
