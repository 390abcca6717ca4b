"""`explain` names the tenant that has most of the runs ahead."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._runtime.internals import get_store
from tests.conftest import MakeRuntime

PER_TENANT = [aj.Rate(1000, per=1, by="tenant", key="crm")]


@asynccontextmanager
async def waiting_behind(
    make_runtime: MakeRuntime, tenants: Sequence[str | None], limits: Sequence[aj.Rate] = (), **options: Any
) -> AsyncGenerator[tuple[aj.Runtime, str]]:
    """Yield a busy runtime, and the ID of a run of acme that was dispatched after runs of these tenants."""
    started = asyncio.Event()

    @aj.job("test:block", queue="work", limits=limits)
    async def block() -> None:
        started.set()
        await asyncio.Event().wait()

    clock = aj.VirtualClock()
    async with make_runtime(block, queues={"work": aj.Queue(1, **options)}, clock=clock, grace=0) as runtime:
        await block.dispatch()
        await started.wait()
        for tenant in tenants:
            with aj.tenant(tenant):
                await block.dispatch()
        await clock.advance(0.01)
        yield runtime, (await block.options(tenant="acme").dispatch()).id


async def test_only_an_operator_learns_of_another_tenant(make_runtime: MakeRuntime) -> None:
    async with waiting_behind(make_runtime, ["globex", "acme", "globex"]) as (runtime, run_id):
        reason = (await runtime.runs.explain(run_id)).reasons[-1]
        assert reason.startswith("Tenant 'globex' has most of the runs ahead of it (2 of the 3 counted).")
        assert 'set `fair_by="tenant"` on queue work' in reason
        scoped = await runtime.runs.explain(run_id, only=lambda run: run.tenant == "acme")
        with aj.tenant("acme"):
            own = await runtime.runs.explain(run_id)
        for explanation in (scoped, own):
            assert explanation.reasons[-1].startswith("3 due runs will start first")


async def test_tenant_learns_of_its_own_backlog_in_a_fair_queue(make_runtime: MakeRuntime) -> None:
    async with waiting_behind(make_runtime, ["acme", "acme"], fair_by="tenant") as (runtime, run_id):
        with aj.tenant("acme"):
            reasons = (await runtime.runs.explain(run_id)).reasons
        assert reasons[-1] == "Tenant 'acme' has most of the runs ahead of it (2 of the 2 counted)."


@pytest.mark.slow_variants
@pytest.mark.parametrize("tenants", [["globex", "initech"], [None, None, "globex"]])
async def test_no_tenant_is_named_without_a_majority(make_runtime: MakeRuntime, tenants: list[str | None]) -> None:
    async with waiting_behind(make_runtime, tenants) as (runtime, run_id):
        assert "due runs will start first" in (await runtime.runs.explain(run_id)).reasons[-1]


async def test_backlog_with_other_limit_keys_is_counted(make_runtime: MakeRuntime) -> None:
    async with waiting_behind(make_runtime, ["globex", "acme", "globex"], PER_TENANT) as (runtime, run_id):
        assert (
            "'globex' has most of the runs ahead of it (2 of the 3" in (await runtime.runs.explain(run_id)).reasons[-1]
        )
        with aj.tenant("acme"):
            assert "globex" not in str((await runtime.runs.explain(run_id)).reasons)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("bound", "named"), [(4, "globex"), (3, "acme")])
async def test_part_of_a_queue_is_not_used_as_a_sample(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, bound: int, named: str
) -> None:
    monkeypatch.setattr("actorjobs._admin.diagnostics.explain.MAX_DUE_RUNS", bound)
    async with waiting_behind(make_runtime, ["globex", "acme", "globex"], PER_TENANT) as (runtime, run_id):
        assert (await runtime.runs.explain(run_id)).reasons[-1].startswith(f"Tenant {named!r} has most")


async def test_other_tenants_are_not_ahead_in_a_fair_queue(make_runtime: MakeRuntime) -> None:
    async with waiting_behind(make_runtime, ["globex", "globex"], fair_by="tenant") as (runtime, run_id):
        assert "globex" not in str((await runtime.runs.explain(run_id)).reasons)


@pytest.mark.slow_variants
@pytest.mark.parametrize("key", ["tenant=globex", "crm=globex", None], ids=["tenant", "limit", "handler"])
async def test_paused_tenant_is_not_blamed(make_runtime: MakeRuntime, key: str | None) -> None:
    async with waiting_behind(make_runtime, ["globex", "globex", "initech"], PER_TENANT) as (runtime, run_id):
        if key is None:
            await get_store(runtime).limits.pause([("crm=globex", 600)])
        else:
            await runtime.limits.pause(key)
        assert (await runtime.runs.explain(run_id)).reasons[-1].startswith("Tenant 'initech' has most")


async def test_backlog_is_not_blamed_for_a_limit_that_it_does_not_share(make_runtime: MakeRuntime) -> None:
    async with waiting_behind(make_runtime, ["globex", "globex"], PER_TENANT) as (runtime, run_id):
        await runtime.limits.pause("crm=acme")
        assert "globex" not in str((await runtime.runs.explain(run_id)).reasons)
