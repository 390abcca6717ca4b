"""Tests for integers and UUIDs as tenants."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, IntEnum, StrEnum
from typing import Any
from uuid import UUID

import httpx
import pytest

import actorjobs as aj
from actorjobs._admin.filters import build_filter
from actorjobs._runtime.arguments import check_tenants
from actorjobs.integrations._tenants import resolve_tenant
from actorjobs.testing import RecordingDispatcher, fake_context
from actorjobs.web import Dashboard, User
from actorjobs.web._auth.permissions import get_scope
from tests.conftest import MakeRuntime

ACCOUNT = "0b0e7c5e-6f0a-4d5b-9c1d-2a3b4c5d6e7f"
TENANTS: list[tuple[Any, str]] = [
    (0, "0"),
    (UUID(ACCOUNT), ACCOUNT),
    (IntEnum("Account", {"ACME": 7})(7), "7"),
    (Enum("Account", {"ACME": 7}, type=int)(7), "7"),
    (StrEnum("Account", {"ACME": "acme"})("acme"), "acme"),
]


@aj.job("tenants:report")
async def report(ctx: aj.JobContext) -> str | None:
    return ctx.tenant


def enter_block(tenant: Any) -> str | None:
    with aj.tenant(tenant):
        return aj.current_tenant()


ENTRY_POINTS: dict[str, Callable[[Any], Any]] = {
    "block": lambda tenant: [enter_block(tenant)],
    "option": lambda tenant: [report.options(tenant=tenant).envelope().tenant],
    "envelope": lambda tenant: [aj.Envelope(job="a", queue="a", tenant=tenant).tenant],
    "copy": lambda tenant: [report.envelope().model_copy(update={"tenant": tenant}).tenant],
    "schedule": lambda tenant: [aj.Schedule("a", job=report.options(tenant=tenant), every=60).envelope.tenant],
    "key": lambda tenant: [aj.types.RunKey(job="a", key="a", tenant=tenant).tenant],
    "context": lambda tenant: [fake_context(tenant=tenant).tenant],
    "filter": lambda tenant: build_filter({"tenant": tenant}).tenant,
    "filter list": lambda tenant: build_filter({"tenant": [tenant]}).tenant,
    "weights": lambda tenant: aj.Queue(fair_by="tenant", weights={tenant: 2}).weights,
    "publishers": lambda tenant: aj.Queue(external_tenants=[tenant]).external_tenants,
    "metrics": lambda tenant: check_tenants("metric_tenants", [tenant]),
    "user": lambda tenant: get_scope(User(name="ann", tenants=[tenant])).tenants,
}


@pytest.mark.parametrize("enter", ENTRY_POINTS.values(), ids=list(ENTRY_POINTS))
def test_entry_point_normalizes_the_tenant(enter: Callable[[Any], Any]) -> None:
    for tenant, expected in TENANTS:
        [name] = enter(tenant)
        assert (type(name), name) == (str, expected)
    for invalid in (True, False, 1.0, b"acme", object()):
        with pytest.raises(ValueError, match=r"a string, an integer, or a UUID, got .*Pass the tenant's ID"):
            enter(invalid)


async def test_resolver_can_return_an_id() -> None:
    for tenant, expected in TENANTS:
        assert await resolve_tenant(tenant, lambda request: request) == expected


async def test_assert_dispatched_accepts_an_id(recorded_jobs: RecordingDispatcher) -> None:
    await report.options(tenant="0").dispatch()
    recorded_jobs.assert_dispatched(report, tenant=0)
    recorded_jobs.assert_dispatched(report, tenant=1, times=0)


@pytest.mark.slow
async def test_tenant_zero_reaches_handlers_filters_and_policies(make_runtime: MakeRuntime) -> None:
    async with make_runtime(report, policy=aj.TenantIsolation()) as runtime:
        await report.options(tenant=1).dispatch()
        async with runtime.batch("reports", tenant=0) as batch:
            run = await batch.dispatch(report)
        with aj.tenant(0):
            assert await run.result() == "0"
            await runtime.privacy.find("payload.email=ann@example.org", tenant=0)
        assert (await runtime.runs.counts(tenant=0)).tenants == {"0": 1}
        assert (await runtime.runs.delete_many(tenant=0, dry_run=True)).matched == 1
        await runtime.audit.record("refund", "order 1", tenant=0)
        assert [entry.tenant for entry in await runtime.audit.list(action="refund")] == ["0"]


async def test_admin_api_accepts_an_integer(make_runtime: MakeRuntime) -> None:
    async with make_runtime(report) as runtime:
        app = Dashboard(runtime, authorize=lambda request: User(name="ann", role="operator", tenants=[1]))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            for tenant, status in [(1, 200), (0, 403), (True, 422), (1.0, 422)]:
                body = {"job": "tenants:report", "payload": {}, "tenant": tenant}
                assert (await client.post("/api/v1/runs", json=body)).status_code == status
