"""The list of tenants."""

from __future__ import annotations

from collections.abc import AsyncGenerator

import pytest

import actorjobs as aj
from actorjobs._jobs.limits.partition_key import limit_key
from actorjobs._jobs.options.limits import Rule
from actorjobs._jobs.tenant import request_tenant
from actorjobs._model.run import RunFilter
from actorjobs._runtime.internals import get_store
from actorjobs._runtime.runtime import get_admin
from tests.conftest import MakeRuntime


@aj.job("orders:report")
async def report() -> None: ...


class HideGlobex(aj.TenantIsolation):
    def allows(self, access: aj.types.Access) -> bool:
        return access.tenant != "globex" and super().allows(access)


@pytest.fixture
async def runtime(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with make_runtime(report, clock=clock).client() as runtime:
        for tenant in ("globex", "acme", "acme"):
            await report.options(tenant=tenant).dispatch()
            await clock.advance(10)
        await report.options(tenant="acme", delay=3600).dispatch()
        await runtime.limits.set("tenant=acme", concurrency=2)
        await runtime.limits.pause("tenant=[red]idle", reason="\x1b[2Junpaid")
        yield runtime


async def list_names(runtime: aj.Runtime) -> list[str]:
    return [tenant.name for tenant in (await get_admin(runtime).tenants.list_page(limit=10)).tenants]


async def test_tenants_are_paged_by_oldest_wait(runtime: aj.Runtime) -> None:
    first = await get_admin(runtime).tenants.list_page(limit=2)
    assert [
        (tenant.name, tenant.ready, tenant.scheduled, tenant.oldest_age, tenant.cap) for tenant in first.tenants
    ] == [
        ("globex", 1, 0, 30, ""),
        ("acme", 2, 1, 20, "2 concurrent"),
    ]
    last = await get_admin(runtime).tenants.list_page(limit=1, offset=2)
    assert [(tenant.name, tenant.is_paused) for tenant in last.tenants] == [("[red]idle", True)]
    assert (first.next_offset, last.next_offset) == (2, None)


async def test_cap_of_all_tenants_applies_unless_a_tenant_has_its_own(runtime: aj.Runtime) -> None:
    await runtime.limits.set("tenant", concurrency=5)
    page = await get_admin(runtime).tenants.list_page(limit=10)
    assert [tenant.cap for tenant in page.tenants] == ["5 concurrent", "2 concurrent", "5 concurrent"]


async def test_default_rule_hides_other_tenants(runtime: aj.Runtime) -> None:
    with aj.tenant("acme"):
        assert await list_names(runtime) == ["acme"]
    with request_tenant(None), pytest.raises(aj.errors.PolicyDenied):
        await list_names(runtime)


@pytest.mark.usefixtures("runtime")
async def test_policy_hides_tenants_and_limits(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    async with make_runtime(report, policy=HideGlobex(), clock=clock).client() as guarded:
        assert await list_names(guarded) == ["acme", "[red]idle"]
        with aj.tenant("acme"):
            [acme] = (await get_admin(guarded).tenants.list_page(limit=10)).tenants
        assert (acme.name, acme.rule) == ("acme", Rule())
        with request_tenant(None), pytest.raises(aj.errors.PolicyDenied):
            await list_names(guarded)


@aj.job("crm:sync", limits=aj.Concurrency(1, by="tenant", key="crm"))
async def sync() -> None: ...


@aj.job("crm:bill", limits=aj.Concurrency(1, by="account", key="billing"))
async def bill(account: str) -> None: ...


async def list_pauses(runtime: aj.Runtime, job: str | None = None) -> dict[str, list[str]]:
    page = await get_admin(runtime).tenants.list_page(limit=10, scope=RunFilter(job=job))
    return {info.name: [pause.limit for pause in info.handler_pauses] for info in page.tenants if info.handler_pauses}


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["acme", "x" * 100])
async def test_handler_pause_is_listed_until_it_ends(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, name: str
) -> None:
    async with make_runtime(sync, report, clock=clock).client() as runtime:
        await sync.options(tenant=name).dispatch()
        await report.options(tenant=name).dispatch()
        await sync.options(tenant="globex").dispatch()
        await get_store(runtime).limits.pause([(limit_key("crm", name), 600)])
        assert await list_pauses(runtime) == await list_pauses(runtime, job="crm:sync") == {name: ["crm"]}
        assert await list_pauses(runtime, job="orders:report") == {}
        with aj.tenant("globex"):
            assert await list_pauses(runtime) == {}
        async with make_runtime(clock=clock).client() as without_jobs:
            assert await list_pauses(without_jobs) == {name: ["crm"]}
        await clock.advance(601)
        assert await list_pauses(runtime) == {}


async def test_key_of_another_field_is_not_a_tenants(make_runtime: MakeRuntime) -> None:
    async with make_runtime(bill).client() as runtime:
        await bill.options(tenant="globex").dispatch("acme")
        await bill.options(tenant="acme").dispatch("globex")
        await get_store(runtime).limits.pause([("billing=acme", 600), ("billing=globex", 600)])
        async with make_runtime().client() as without_jobs:
            assert await list_pauses(without_jobs) == {}
        await bill.options(tenant="acme").dispatch("acme")
        assert await list_pauses(runtime) == {}


@pytest.mark.parametrize("pause_reason", [None, "Unpaid"])
async def test_pause_and_resume_keep_the_reason_of_a_cap(pause_reason: str | None, every_url: str) -> None:
    async with aj.Runtime(store=every_url).client() as runtime:
        limits = runtime.limits
        await limits.set("tenant=acme", concurrency=2, reason="Free plan")
        assert (await limits.pause("tenant=acme", reason=pause_reason)).reason == pause_reason
        [tenant] = (await get_admin(runtime).tenants.list_page(limit=10)).tenants
        assert tenant.reason == (pause_reason or "Free plan")
        assert (await limits.resume("tenant=acme")).reason == "Free plan"

        await limits.pause("tenant=acme", reason=pause_reason)
        assert (await limits.set("tenant=acme", concurrency=9, reason="Paid plan")).reason == pause_reason
        assert (await limits.resume("tenant=acme")).reason == "Paid plan"
        assert (await limits.pause("tenant=acme")).reason is None
