"""Tests for `explain`, `tail` and `check_pending` on a live runtime."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from typing import Any

import pytest
from pydantic import BaseModel, field_validator

import actorjobs as aj
from actorjobs._admin.diagnostics import doctor
from actorjobs._store.search import pagination
from actorjobs._worker.maintenance import stuck_handlers
from tests.conftest import MakeRuntime
from tests.support.waiting import until


class Work(BaseModel):
    n: int = 0


@aj.job("test:wait", queue="waiting")
async def wait(payload: Work) -> int:
    await asyncio.sleep(payload.n)
    return payload.n


@pytest.mark.slow
async def test_explains_a_busy_queue(make_runtime: MakeRuntime) -> None:
    async with make_runtime(wait, queues={"waiting": 1}) as runtime:
        first = await wait.dispatch(Work(n=60))
        while (await first.run()).state is not aj.RunState.RUNNING:
            await asyncio.sleep(0.01)
        queued = [await wait.dispatch(Work()) for _ in range(3)]
        running = await runtime.runs.explain(first.id)
        assert (running.status, "(attempt 1)" in running.reasons[0]) == ("running", True)
        waiting = await runtime.runs.explain(queued[-1].id)
        assert waiting.status == "busy"
        assert waiting.reasons[0].startswith("Queue waiting is using 1 of 1 slot on 1 active worker.")
        assert waiting.reasons[1].startswith(f"Run {first.id} (test:wait) has held its slot the longest")
        assert waiting.reasons[2].startswith("2 due runs will start first")
        await runtime.queues.pause("waiting", reason="later")
        assert (await runtime.runs.explain(queued[0].id)).status == "paused"
        await runtime.runs.cancel_many(queue="waiting")
        assert (await runtime.runs.explain(queued[0].id)).status == "canceled"


@aj.job("test:one", queue="waiting", limits=aj.Concurrency(1, key="one"))
async def exclusive() -> None:
    await asyncio.sleep(60)


@pytest.mark.slow
async def test_statuses_match_explain_for_a_page_of_runs(make_runtime: MakeRuntime) -> None:
    unknown = aj.JobRef("test:unknown", Work, None)
    async with make_runtime(exclusive, wait, queues={"waiting": 2, "off": 1}) as runtime:
        running = await exclusive.dispatch()
        while (await running.run()).state is not aj.RunState.RUNNING:
            await asyncio.sleep(0.01)
        await runtime.queues.pause("off")
        expected = {
            running.id: "running",
            (await exclusive.dispatch()).id: "limited",
            (await wait.options(queue="off").dispatch(Work())).id: "paused",
            (await wait.options(queue="off", delay=3600).dispatch(Work())).id: "not due",
            (await wait.options(after=running).dispatch(Work())).id: "blocked",
            (await unknown.options(queue="waiting").dispatch(Work())).id: "unknown job",
        }
        assert await runtime.runs.statuses(await runtime.runs.list()) == expected
        assert {run_id: (await runtime.runs.explain(run_id)).status for run_id in expected} == expected


@aj.job("test:hang", queue="waiting")
async def hang() -> None:
    async def deep_inside() -> None:
        await released.wait()

    await deep_inside()


@aj.job("test:hang-in-thread", queue="waiting")
def hang_in_thread(ctx: aj.JobContext) -> None:
    while ctx.cancel_reason is None:
        time.sleep(0.01)


released = asyncio.Event()


@pytest.mark.slow
async def test_reports_stuck_handlers_that_hold_all_slots(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stuck_handlers, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(stuck_handlers, "LONG_SECONDS", 0.3)
    monkeypatch.setattr(doctor, "LATE_SECONDS", 0.3)
    async with make_runtime(wait, hang, hang_in_thread, queues={"waiting": 2}) as runtime:
        hanging = [await hang.dispatch(), await hang_in_thread.dispatch()]
        await until(lambda: runtime.statistics()["waiting"].busy == 2)
        await asyncio.sleep(0.6)
        assert not caplog.records  # No run is waiting for a slot yet.
        waiting = await wait.dispatch(Work())
        await until(lambda: len(caplog.records) == 2)
        await asyncio.sleep(0.3)  # Let the waiting run become late.
        [first, second] = [record.getMessage() for record in caplog.records]
        explained = await runtime.runs.explain(waiting.id)
        [advice] = [finding.advice for finding in await runtime.diagnose() if "have been due for" in finding.message]
        for handle in hanging:
            await handle.cancel()
        await waiting.result(timeout=60)
    assert f"Run {hanging[0].id} (test:hang) has been running for" in first
    assert "await released.wait()" in first
    assert f"Run {hanging[1].id} (test:hang-in-thread) has been running for" in second
    assert "time.sleep(0.01)" in second
    assert explained.reasons[1].startswith(f"Run {hanging[0].id} (test:hang) has held its slot the longest")
    assert hanging[0].id in advice


async def test_finds_late_runs_behind_many_others(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"FEW": 0, "SCAN_SECONDS": 0.0, "FIRST_WINDOW": 1}.items():
        monkeypatch.setattr(pagination, name, value)
    monkeypatch.setattr(doctor, "LATE_SECONDS", 0.0)
    async with make_runtime(wait).client() as runtime:
        canceled = await wait.dispatch(Work())
        await wait.dispatch(Work())
        await canceled.cancel()
        assert [
            finding
            for finding in await runtime.diagnose()
            if "1 waiting" in finding.message and "was dispatched" in finding.message
        ]


@pytest.mark.slow
async def test_tail_yields_each_change_once_and_in_order(make_runtime: MakeRuntime) -> None:
    client = make_runtime()
    async with make_runtime(wait) as runtime, client.client():
        with runtime.override():
            assert await (await wait.dispatch(Work(n=0))).result(timeout=60) == 0
            before = (await wait.dispatch(Work())).id
            await client.runs.wait(before, timeout=60)
        changes: list[tuple[str, str]] = []
        ids: list[str] = []

        async def follow() -> None:
            tail: Any = client.runs.tail(job="test:w*")
            async with aclosing(tail):
                async for change in tail:
                    changes.append((change.run_id, change.entry.event))
                    if [run_id in ids for run_id, event in changes if event == "succeeded"].count(True) == 3:
                        return

        following = asyncio.create_task(follow())
        with runtime.override():
            while not changes:  # The tail has not started yet.
                await (await wait.dispatch(Work())).result(timeout=60)
                await asyncio.sleep(0.3)
            for _ in range(3):
                ids.append((await wait.dispatch(Work())).id)
                await asyncio.sleep(0.3)
        await asyncio.wait_for(following, 60)
    for run_id in ids:
        assert [event for changed_id, event in changes if changed_id == run_id] == ["accepted", "started", "succeeded"]
    assert before not in {changed_id for changed_id, _ in changes}


class DenyReads:
    def allows(self, access: aj.types.Access) -> bool:
        return access.action == "enqueue" or access.run is None


async def test_policy_hides_runs_from_tail_and_explain(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(wait, policy=DenyReads())
    async with runtime.client():
        handle = await wait.dispatch(Work())
        with pytest.raises(aj.errors.PolicyDenied):
            await runtime.runs.explain(handle.id)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(
                anext(runtime.runs.tail(since=(await runtime.store.runs.get(handle.id)).inserted_at)), 1.2
            )


class Odd(BaseModel):
    n: int

    @field_validator("n")
    @classmethod
    def fails(cls, value: int) -> int:
        raise RuntimeError(f"canary {value}")


async def return_text() -> str:
    return "secret"


async def return_number() -> int:
    return 7


@aj.job("test:pay")
async def pay(ctx: aj.DurableContext) -> None:
    with ctx.scope("order/7"):
        await ctx.step("charge", return_text)
    await ctx.step("ship 7", return_text)
    await ctx.step("log", lambda: None)
    await ctx.now("paid at")
    await ctx.wait_for(await ctx.dispatch("child", wait, Work()))
    await ctx.wait_for("never sent", str, timeout=0)
    await ctx.wait_any("reply", ("approval", str), "refusal")
    await ctx.sleep("pause", 86400)


async def changed_scoped_step(ctx: aj.DurableContext) -> None:
    await ctx.options(timeout=1).step("charge", return_number)


async def changed_pattern(ctx: aj.DurableContext) -> None:
    await ctx.step(f"ship {ctx.attempt}", return_number)


async def changed_from_none(ctx: aj.DurableContext) -> None:
    await ctx.step("log", return_number)


async def changed_to_now(ctx: aj.DurableContext) -> None:
    await ctx.now("charge")


async def changed_message(ctx: aj.DurableContext) -> None:
    await ctx.wait_any("reply", ("approval", int))


async def changed_in_helper(ctx: aj.DurableContext) -> None:
    await changed_message(ctx)


async def no_longer_durable(ctx: aj.JobContext) -> None: ...


async def mostly_removed(ctx: aj.DurableContext) -> None:
    await ctx.step("charge", return_text)
    await ctx.step("log", ctx.app.log)
    await ctx.wait_for("never sent", int)


async def test_check_pending_compares_the_journal_with_the_code(
    make_runtime: MakeRuntime, clock: aj.VirtualClock
) -> None:
    async with make_runtime(pay, wait, clock=clock) as runtime:
        run = await pay.dispatch()
        await runtime.runs.send(run.id, "approval", "secret")
        await clock.advance(minutes=1)
        assert (await runtime.runs.steps(run.id))[-1].name == "sleep(pause)"
        report = await runtime.check_pending()
        assert (report.checked, report.incompatible, report.unchecked) == (1, (), {})
    for handler, subject in {
        changed_scoped_step: "order/7/charge",
        changed_pattern: "ship 7",
        changed_from_none: "log",
        changed_to_now: "order/7/charge",
        changed_message: "wait_any(reply)",
        changed_in_helper: "wait_any(reply)",
        no_longer_durable: "not durable",
    }.items():
        async with make_runtime(aj.job("test:pay")(handler)).client() as runtime:
            [group] = (await runtime.check_pending()).incompatible
        assert (group.job, group.examples, group.reason.partition(":")[0]) == ("test:pay", (run.id,), subject)
        assert "secret" not in group.reason
    async with make_runtime(aj.job("test:pay")(mostly_removed)).client() as runtime:
        report = await runtime.check_pending()
    assert (report.incompatible, report.unchecked) == ((), {"test:pay": ["approval", "log", "paid at", "ship 7"]})


@pytest.mark.slow
async def test_check_pending_reports_incompatible_payloads(make_runtime: MakeRuntime) -> None:
    @aj.job("test:wait", queue="waiting", version=3)
    async def newer(payload: Work) -> None: ...

    @aj.job("test:odd", queue="waiting")
    async def odd(payload: Work) -> None: ...

    @aj.job("test:odd", queue="waiting")
    async def raising(payload: Odd) -> None: ...

    new = make_runtime(newer, odd)
    old = make_runtime(wait, raising)
    async with new.client():
        await newer.dispatch(Work())
        await odd.dispatch(Work(n=7))
        canceled = await odd.dispatch(Work())
        await canceled.cancel()
        report = await new.check_pending()
        assert (report.checked, report.incompatible) == (2, ())
    async with old.client():
        report = await old.check_pending()
    assert [(group.job, group.version, group.reason, group.runs) for group in report.incompatible] == [
        ("test:odd", 1, "A validator for payload raised RuntimeError.", 1),
        ("test:wait", 3, "newer version: this code supports up to version 1", 1),
    ]


async def test_repair_leaves_no_subscriber_behind(make_runtime: MakeRuntime) -> None:
    async with make_runtime().client() as runtime:
        calls = runtime._session.services.events._calls
        before = sum(map(len, calls.values()))
        await runtime.diagnose(repair=True)
        assert sum(map(len, calls.values())) == before
