"""A handler that cannot finish waiting is reported, and a crash leaves no wait behind."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import select

import actorjobs as aj
from actorjobs._store.admin.wait_reasons import WaitReason, measure_deadlocks
from actorjobs._store.schema.tables import waits
from actorjobs._worker.maintenance import stuck_handlers
from actorjobs._worker.waits import deadlocks, lender
from tests.conftest import MakeRuntime
from tests.store.support import fetch
from tests.support.fleet import Fleet
from tests.support.waiting import becomes, until

VENDOR = aj.Concurrency(1, key="vendor")


@aj.job("waits:quote", limits=VENDOR)
async def quote() -> None: ...


@aj.job("waits:order", limits=VENDOR)
async def order(tenant: str | None = None) -> None:
    await (await quote.options(tenant=tenant).dispatch()).result()


@aj.job("waits:review")
async def review(ctx: aj.DurableContext) -> None:
    await ctx.wait_for("approval", str)


@aj.job("waits:publish")
async def publish() -> None:
    await (await review.dispatch()).result()


JOBS = [quote, order, review, publish]


async def explain_when(runtime: aj.Runtime, run_id: str, text: str, **options: Any) -> str:
    reasons = ""

    async def has_text() -> bool:
        nonlocal reasons
        reasons = " ".join((await runtime.runs.explain(run_id, **options)).reasons)
        return text in reasons

    await becomes(has_text)
    return reasons


async def test_deadlock_is_named_by_the_log_explain_and_doctor(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(lender, "DEADLOCK_CHECK_INTERVAL", 0)
    monkeypatch.setattr(deadlocks, "CONFIRM_SECONDS", 0)
    async with make_runtime(*JOBS, grace=0) as runtime:
        parent = await order.dispatch()
        await until(lambda: "deadlocked" in caplog.text)
        [child] = await runtime.runs.list(job=quote.name)
        sentence = (
            f"The handler of run {parent.id} (waits:order) is deadlocked: it waits for run {child.id} (waits:quote), "
            f"which waits for a Concurrency limit, which is held by run {parent.id} (waits:order)."
        )
        for run in (parent, child):
            await explain_when(runtime, run.id, sentence)
        [finding] = (finding for finding in await runtime.diagnose() if finding.check == "deadlocks")
        assert (finding.level, finding.message) == ("error", sentence)
        assert caplog.text.count(sentence) == 1

        graph = await runtime.store.handler_waits.load()
        graph.now = graph.handlers[parent.id].claimed_at + timedelta(seconds=400)
        assert measure_deadlocks(graph) == {("default", WaitReason.DEADLOCKED): 400}

        await parent.cancel()
        await runtime.runs.wait(child.id)
        assert "deadlocks" not in [finding.check for finding in await runtime.diagnose()]


async def test_explain_names_no_run_of_another_tenant(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS, grace=0) as runtime:
        parent = await order.options(tenant="acme").dispatch("globex")
        await explain_when(runtime, parent.id, "waits:quote")
        [child] = await runtime.runs.list(job=quote.name)
        async with make_runtime(*JOBS, policy=aj.TenantIsolation()).client() as client:
            with aj.tenant("acme"):
                reasons = await explain_when(client, parent.id, "do not have permission to view")
            assert child.id not in reasons
            assert quote.name not in reasons
            with aj.tenant("globex"):
                assert parent.id not in " ".join((await client.runs.explain(child.id)).reasons)


async def test_stalled_pool_is_named_by_the_log_explain_and_doctor(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stuck_handlers, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 3600)
    monkeypatch.setattr("actorjobs._admin.diagnostics.doctor.LATE_SECONDS", 0)
    async with make_runtime(*JOBS, queues={"default": 1}, grace=0) as runtime:
        parent = await publish.dispatch()
        await explain_when(runtime, parent.id, "the message 'approval'")
        [child] = await runtime.runs.list(job=review.name)
        sentence = (
            f"The handler of run {parent.id} (waits:publish) waits for run {child.id} (waits:review), "
            "which waits for the message 'approval'."
        )
        behind = await quote.dispatch()
        await explain_when(runtime, behind.id, sentence)
        assert any(sentence in finding.advice for finding in await runtime.diagnose())
        monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 0)
        await until(lambda: sentence in caplog.text)
        assert "deadlocked" not in caplog.text


@pytest.mark.slow
async def test_waits_of_a_crashed_worker_are_removed(runs_url: str) -> None:
    async with Fleet(runs_url, *JOBS, lease=10) as fleet:
        store = fleet.client.store
        host = await fleet.start()
        parent = await host.runtime.dispatch(publish.envelope())
        await becomes(lambda: store.handler_waits.has_waits([parent.id]))
        host.kill()
        await fleet.client.queues.pause("default")
        await fleet.start()
        await fleet.clock.advance(60)
        assert not await fetch(store, select(waits).filter_by(run_id=parent.id))
