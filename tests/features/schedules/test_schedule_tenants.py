"""Tenants share schedule names, but never a schedule."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._runtime.runtime import declare_schedules
from actorjobs._store.schedules import ScheduleStore
from actorjobs._worker.scheduler import REDECLARE_INTERVAL
from actorjobs.errors import UnknownSchedule
from tests.conftest import MakeRuntime

sent: list[str] = []


@aj.job("schedules:report")
async def report(text: str) -> None:
    sent.append(text)


def build_schedule(tenant: str | None, text: str, name: str = "nightly") -> aj.Schedule:
    return aj.Schedule(name, job=report.options(tenant=tenant).envelope(text), every=REDECLARE_INTERVAL)


async def put(runtime: aj.Runtime, tenant: str, text: str, name: str, *, in_transaction: bool) -> Any:
    """Return the stored schedule, or `None` after a refusal, which the transaction survives."""
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        with aj.tenant(tenant), suppress(aj.InvalidOption):
            schedule = build_schedule(tenant, text, name)
            return await runtime.schedules.put(schedule, tx=session if in_transaction else None)
    return None


@pytest.mark.quick_everywhere
@pytest.mark.parametrize("in_transaction", [False, True], ids=["own transaction", "tx"])
async def test_concurrent_puts_of_a_new_name(every_url: str, in_transaction: bool) -> None:
    keys = aj.Keys(aj.Keys.generate())
    async with aj.Runtime(store=every_url, jobs=[report], policy=aj.TenantIsolation(), encryption=keys).client() as api:
        for name in "abcde":
            puts = [put(api, tenant, tenant, name, in_transaction=in_transaction) for tenant in ("acme", "globex")]
            results = dict(zip(("acme", "globex"), await asyncio.gather(*puts), strict=True))
            [winner] = [tenant for tenant, result in results.items() if result is not None]
            assert (results[winner].tenant, results[winner].payload) == (winner, {"text": winner})
            assert await api.schedules.get(name) == results[winner]

        for name in "fghij":
            puts = [put(api, "acme", text, name, in_transaction=in_transaction) for text in ("first", "second")]
            assert [result.payload["text"] for result in await asyncio.gather(*puts)] == ["first", "second"]


@pytest.mark.quick_everywhere
async def test_put_sees_a_schedule_that_is_newer_than_its_transaction(any_url: str) -> None:
    async with aj.Runtime(store=any_url, jobs=[report]).client() as runtime:
        async with AsyncSession(runtime.store.engine) as session, session.begin():
            await runtime.schedules.put(build_schedule("globex", "other", "other"), tx=session)
            stored = await runtime.schedules.put(build_schedule("acme", "acme"))
            with pytest.raises(aj.InvalidOption, match="belongs to another tenant"):
                await runtime.schedules.put(build_schedule("globex", "globex"), tx=session)
        assert await runtime.schedules.get("nightly") == stored
        assert (await runtime.schedules.get("other")).tenant == "globex"


@pytest.mark.slow_variants
@pytest.mark.parametrize(("owner", "declarer"), [("acme", None), ("acme", "globex"), (None, "acme")])
async def test_declaration_skips_the_schedule_of_another_tenant(
    every_url: str, clock: aj.VirtualClock, caplog: pytest.LogCaptureFixture, owner: str | None, declarer: str | None
) -> None:
    sent.clear()
    async with aj.Runtime(store=every_url, jobs=[report], clock=clock).client() as client:
        stored = await client.schedules.put(build_schedule(owner, "stored"))
    declared = [build_schedule(declarer, "declared"), build_schedule(declarer, "other", "other")]
    async with aj.Runtime(store=every_url, jobs=[report], clock=clock, schedules=declared) as runtime:
        assert await runtime.schedules.get("nightly") == stored
        await declare_schedules(runtime)  # A web lifespan declares them twice.
        await clock.advance(2 * REDECLARE_INTERVAL)
        await clock.advance(1)
    assert sorted(sent) == ["other", "other", "stored", "stored"]
    [error] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "Skipping the declared schedule nightly" in error


async def test_declaration_replaces_its_tenants_schedule_and_may_change_tenants(make_runtime: MakeRuntime) -> None:
    async with make_runtime(report).client() as client:
        await client.schedules.put(build_schedule("acme", "stored"))
    for tenant in ("acme", "globex"):
        async with make_runtime(report, schedules=[build_schedule(tenant, "declared")]) as runtime:
            schedule = await runtime.schedules.get("nightly")
        assert (schedule.tenant, schedule.payload, schedule.is_declared) == (tenant, {"text": "declared"}, True)


@pytest.mark.slow_variants
@pytest.mark.parametrize("operation", ["pause", "resume", "delete", "run_now"])
async def test_operation_spares_a_schedule_that_has_just_reused_the_name(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    get = ScheduleStore.get
    reused: list[Any] = []

    async def get_and_reuse(store: ScheduleStore, name: str) -> Any:
        schedule = await get(store, name)
        await store.delete(name)
        await store.put(build_schedule("globex", "globex"))
        reused.append((await store.pause(name, "Paused by globex"))[0])
        return schedule

    async with make_runtime(report, policy=aj.TenantIsolation()).client() as runtime:
        await runtime.schedules.put(build_schedule("acme", "acme"))
        monkeypatch.setattr(ScheduleStore, "get", get_and_reuse)
        with aj.tenant("acme"), pytest.raises((UnknownSchedule, aj.PolicyDenied)):
            await getattr(runtime.schedules, operation)("nightly")
        assert await runtime.schedules.list() == reused
        assert not await runtime.runs.list()
