"""A tenant owns the envelopes that it dispatches, and reaches only its own limits and the shared ones."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._jobs.tenant import request_tenant
from actorjobs.errors import PolicyDenied
from actorjobs.testing import InlineDispatcher


@aj.job("owned:whose")
async def whose(number: int = 0) -> str | None:
    return aj.current_tenant()


@aj.job(
    "owned:sync",
    limits=[aj.Concurrency(1, by="email"), aj.Concurrency(9, key="vendor"), aj.Concurrency(2, key="crm", by="tenant")],
)
async def sync(email: str) -> None: ...


BY_EMAIL = "job@owned:sync/email"


@pytest.fixture
async def runtime(every_url: str) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=every_url, jobs=[whose, sync]) as runtime:
        yield runtime


async def test_envelope_without_a_tenant_gets_that_of_its_dispatcher(runtime: aj.Runtime) -> None:
    single, listed, cleared, in_tx = (whose.envelope() for _ in range(4))
    compact = whose.envelopes([{"number": 1}])
    explicit = whose.options(tenant="globex").envelope()
    with aj.tenant("acme"):
        runs = [await runtime.dispatch(single), *await runtime.dispatch_many(compact)]
        async with AsyncSession(runtime.store.engine) as session, session.begin():
            runs.append(await runtime.dispatch(in_tx, tx=session))
        runs += await runtime.dispatch_many([listed, explicit])
        assert await runtime.perform_envelope(whose.envelope()) == "acme"
        with aj.tenant(None):
            runs.append(await runtime.dispatch(cleared))
    assert [await run.result(60) for run in runs] == ["acme"] * 4 + ["globex", None]


@pytest.mark.parametrize("options", [{}, {"idempotency_key": "key"}])
async def test_envelope_of_another_tenants_run_is_refused(runtime: aj.Runtime, options: dict[str, Any]) -> None:
    envelope = whose.options(**options).envelope()
    with aj.tenant("acme"):
        await runtime.dispatch(envelope)
        assert (await runtime.dispatch(envelope)).existing
    for tenant in ("globex", None):
        with aj.tenant(tenant):
            with pytest.raises(aj.InvalidOption, match="another tenant"):
                await runtime.dispatch(envelope)
            with pytest.raises(aj.InvalidOption, match="another tenant"):
                await runtime.dispatch_many([whose.envelope(), envelope])
            async with AsyncSession(runtime.store.engine) as session, session.begin():
                with pytest.raises(aj.InvalidOption, match="another tenant"):
                    await runtime.dispatch(envelope, tx=session)
    assert len(await runtime.runs.list()) == 1


async def test_schedule_without_a_tenant_gets_that_of_its_caller(runtime: aj.Runtime) -> None:
    schedule = aj.Schedule("report", job=whose, every=3600)
    with aj.tenant("acme"):
        await runtime.schedules.put(schedule)
        assert await (await runtime.schedules.run_now("report")).result(60) == "acme"
    with aj.tenant("globex"), pytest.raises(aj.InvalidOption, match="another tenant"):
        await runtime.schedules.put(schedule)


async def test_double_refuses_the_envelope_of_another_tenants_run() -> None:
    envelope = whose.envelope()
    with InlineDispatcher() as jobs:
        with aj.tenant("acme"):
            await jobs.dispatch(envelope)
        with aj.tenant("globex"), pytest.raises(aj.InvalidOption, match="another tenant"):
            await jobs.dispatch(envelope)


async def test_anonymous_request_cannot_search(runtime: aj.Runtime) -> None:
    with aj.tenant("acme"):
        await whose.options(delay=3600, idempotency_key="reminder").dispatch()
    criteria: dict[str, Any] = {"job": whose.name, "idempotency_key": "reminder"}
    with request_tenant(None):
        for search in (runtime.runs.list, runtime.runs.counts, runtime.runs.cancel_many):
            with pytest.raises(PolicyDenied, match=r'with aj\.tenant\(name\).*tenant=""'):
                await search(**criteria)
        own = await whose.options(delay=3600).dispatch()
        assert [run.id for run in await runtime.runs.list(tenant="")] == [own.id]
        assert (await runtime.runs.cancel(own.id, children=True)).state == "canceled"
        with aj.tenant("acme"):
            assert (await runtime.runs.cancel_many(**criteria)).matched == 1


async def test_tenant_reaches_only_its_own_and_shared_limits(runtime: aj.Runtime) -> None:
    await runtime.queues.pause("default", reason="Fraud by acme")
    for tenant in ("acme", "globex"):
        await sync.options(tenant=tenant).dispatch(f"ceo@{tenant}.example")
        await runtime.limits.pause(f"tenant={tenant}", reason="Fraud review")
    with aj.tenant("globex"):
        usages = await runtime.limits.list()
        assert {"vendor", "crm=globex", "tenant=globex", f"{BY_EMAIL}=ceo@globex.example"} <= {u.key for u in usages}
        assert [word for word in ("acme", "Fraud") if word in repr(usages)] == []
        entries = [*await runtime.audit.list(), *[entry async for entry in runtime.audit.export()]]
        assert [each.reason for each in (*entries, *await runtime.queues.list())] == [None] * 3
        for key in ("tenant=acme", "crm=acme", f"{BY_EMAIL}=ceo@acme.example", "tenant", "crm", BY_EMAIL):
            with pytest.raises(PolicyDenied, match="The caller is tenant 'globex'"):
                await runtime.limits.pause(key)
        for key in ("vendor", "crm=globex", "tenant=globex", f"{BY_EMAIL}=ceo@globex.example", "queue=default"):
            usage = await runtime.limits.pause(key)
            assert (usage.rule.is_paused, usage.reason) == (True, None)
        for call in (runtime.diagnose, runtime.check_pending):
            with pytest.raises(PolicyDenied, match="covers all tenants"):
                await call()
