"""Limits as used by applications and operators."""

from __future__ import annotations

import asyncio
import math
import shlex
from collections import Counter
from typing import Annotated

import pytest
from pydantic import Field

import actorjobs as aj
from actorjobs._brokers import notifier
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.support.waiting import until

latches: dict[str, asyncio.Event] = {}
running = Counter[str]()
max_running = Counter[str]()


@pytest.fixture(autouse=True)
def fresh() -> None:
    for state in (latches, running, max_running):
        state.clear()


@aj.job("test:limited", queue="limited", limits=[aj.Concurrency(2, by="customer", key="customer")])
async def limited(customer: str, seconds: float = 0.0) -> None:
    running[customer] += 1
    max_running[customer] = max(max_running[customer], running[customer])
    if latch := latches.get(customer):
        await latch.wait()
    await asyncio.sleep(seconds)
    running[customer] -= 1


@aj.job("test:free", queue="limited")
async def free() -> None: ...


@aj.job("test:stepwise")
async def stepwise(ctx: aj.DurableContext) -> None:
    await ctx.step("seven", lambda: 7)


@aj.job("test:api", queue="api", limits=[aj.Breaker(key="api", after=2, of=2, pause=60)], retry=aj.Retry(attempts=1))
async def call(fails: bool) -> None:
    if fails:
        raise ConnectionError("unavailable")


@pytest.mark.slow
async def test_unblocked_run_starts_while_another_limit_is_full(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "POLL_SECONDS", math.inf)
    latches["a"] = asyncio.Event()
    async with make_runtime(limited, free):
        handles = [await limited.dispatch("a") for _ in range(3)]
        await until(lambda: running == {"a": 2})
        for _ in range(10):
            first = await free.dispatch()
            await (await free.options(after=first).dispatch()).result(timeout=60)
        latches["a"].set()
        for handle in handles:
            await handle.result(timeout=60)


async def test_next_run_starts_as_soon_as_capacity_is_available(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "POLL_SECONDS", math.inf)
    latches.update(a=asyncio.Event(), b=asyncio.Event())
    async with make_runtime(limited, free):
        handles = [await limited.dispatch(customer, 0.02) for customer in "ab" * 20]
        await (await free.dispatch()).result(timeout=60)
        await until(lambda: running == {"a": 2, "b": 2})
        for latch in latches.values():
            latch.set()
        for handle in handles:
            await handle.result(timeout=60)
        assert max_running == {"a": 2, "b": 2}


@pytest.mark.slow
async def test_explain_names_limit_and_its_holders(make_runtime: MakeRuntime) -> None:
    latches["a"] = asyncio.Event()
    async with make_runtime(limited, free) as runtime:
        first, second, third = [await limited.dispatch("a") for _ in range(3)]
        while running["a"] < 2:
            await asyncio.sleep(0.01)
        explanation = await runtime.runs.explain(third.id)
        reasons = " ".join(explanation.reasons)
        assert explanation.status == "limited"
        assert "Limit (2 concurrent) reached for customer=a" in reasons
        assert first.id in reasons
        assert second.id in reasons
        assert [finding.level for finding in await runtime.diagnose() if finding.check == "queue limited"] == ["ok"]
        latches["a"].set()
        await third.result(timeout=60)


@pytest.mark.slow
async def test_operator_override_applies_to_every_process(make_runtime: MakeRuntime) -> None:
    latches["a"] = asyncio.Event()
    async with make_runtime(limited, free) as runtime, make_runtime().client() as operator:
        handles = [await limited.dispatch("a") for _ in range(4)]
        await operator.limits.set("customer=a", concurrency=3, reason="they have paid")
        await until(lambda: running["a"] == 3)
        [usage] = [usage for usage in await runtime.limits.list() if usage.key == "customer=a"]
        assert (usage.running, usage.waiting, usage.is_full, usage.is_set, usage.reason) == (
            3,
            1,
            True,
            True,
            "they have paid",
        )
        await operator.limits.clear("customer=a")
        latches["a"].set()
        for handle in handles:
            await handle.result(timeout=60)
        with pytest.raises(aj.InvalidOption):
            await operator.limits.set("customer=a")
        with pytest.raises(aj.InvalidOption):
            await operator.limits.set("two words", concurrency=1)


@pytest.mark.slow
async def test_a_limit_holds_on_another_queue_too(make_runtime: MakeRuntime) -> None:
    latches["a"] = asyncio.Event()
    async with make_runtime(limited, free, queues={"other": 10}):
        handles = [await limited.options(queue="other", delay=delay).dispatch("a") for delay in (0, 0, 0, 0.1, 0.1)]
        await until(lambda: running["a"] >= 2)
        # This run is due last, so the worker has considered all others when it ends.
        await (await free.options(queue="other", delay=0.1).dispatch()).result(timeout=60)
        assert max_running["a"] == 2
        latches["a"].set()
        for handle in handles:
            await handle.result(timeout=60)
        assert max_running["a"] == 2


async def test_open_breaker_delays_runs_until_pause_elapses(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    async with make_runtime(call, clock=clock) as runtime:
        for _ in range(2):
            failing = await call.dispatch(True)
            await clock.settle()
            assert (await failing.run()).state is aj.RunState.DEAD_LETTERED
        handles = [await call.dispatch(False) for _ in range(5)]
        await clock.advance(59)
        assert (await runtime.runs.explain(handles[0].id)).status == "limited"
        assert {(await handle.run()).attempt for handle in handles} == {0}
        await clock.advance(10)
        runs = [await handle.run() for handle in handles]
        assert {(run.state, run.attempt) for run in runs} == {(aj.RunState.SUCCEEDED, 1)}


async def test_doctor_names_an_open_breaker(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    @aj.job("test:sync", limits=aj.Breaker(by="token", after=1, of=1, pause=60))
    async def sync(token: Annotated[str, Field(repr=False)], fails: bool) -> None:
        if fails:
            raise ConnectionError("unavailable")

    async def check_breakers() -> list[aj.types.Finding]:
        return [finding for finding in await operator.diagnose() if finding.check == "circuit breakers"]

    async with make_runtime(sync, clock=clock) as runtime, make_runtime(clock=clock).client() as operator:
        await runtime.dispatch(sync, "valid", False)
        await runtime.dispatch(sync, "expired", True)
        await clock.advance(59)
        [finding] = await check_breakers()
        key = shlex.split(finding.advice)[-1]
        assert finding.level == "warning"
        assert finding.message == f"the circuit breaker of {key} is open, with 1 due run"
        assert key.startswith("job@test:sync/token=#")
        await runtime.queues.pause("default")
        await clock.advance(60)
        assert await check_breakers() == [finding]  # Half-open.
        await operator.limits.resume(key)
        assert await check_breakers() == []


async def test_virtual_clock_advances_rate_limits(make_runtime: MakeRuntime) -> None:
    @aj.job("test:rated", limits=[aj.Rate(10, per=60)])
    async def rated() -> None: ...

    clock = aj.VirtualClock()
    async with make_runtime(rated, clock=clock) as runtime:
        await runtime.dispatch_many([rated.envelope() for _ in range(35)])
        for minute in range(1, 5):
            await clock.advance(seconds=1)
            done = (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED]
            assert done == min(10 * minute, 35)
            await clock.advance(seconds=60)


@pytest.mark.slow
async def test_export_includes_all_data_of_tenant(make_runtime: MakeRuntime) -> None:
    async with make_runtime(stepwise) as runtime:
        for tenant in ("acme", "acme", "other"):
            await (await stepwise.options(tenant=tenant).dispatch()).result(timeout=60)
        exports = [export async for export in runtime.runs.export(tenant="acme")]
        assert [export["run"].tenant for export in exports] == ["acme", "acme"]
        assert all(len(export["attempts"]) == 1 and len(export["history"]) >= 3 for export in exports)
        assert [step.result for export in exports for step in export["steps"]] == [7, 7]


@pytest.mark.slow
async def test_run_without_limits_starts_when_last_pause_is_lifted(sqlite_url: str) -> None:
    async with JobHarness(free, store=sqlite_url) as harness:
        limits = harness.runtime.limits
        for key in ("tenant=acme", "queue=limited", "job=test:free"):
            await limits.pause(key)
            run = await free.options(tenant="acme").dispatch()
            await harness.advance(2)
            assert (await run.run()).state == "queued"
            await limits.resume(key)
            await harness.drain()
            assert (await run.run()).state == "succeeded"


async def test_override_keeps_the_omitted_part_of_a_rate(make_runtime: MakeRuntime) -> None:
    @aj.job("crm:quota", limits=aj.Rate(100, per=60, by="account"))
    async def sync(account: int) -> None: ...

    async with make_runtime(sync).client() as runtime:
        assert (await runtime.limits.set("job@crm:quota/account=7", rate=50)).rule.rate == (50, 60)
        assert (await runtime.limits.set("job@crm:quota/account=7", concurrency=1, per=30)).rule.rate == (50, 30)
        with pytest.raises(aj.InvalidOption, match="has no rate limit"):
            await runtime.limits.set("tenant=acme", per=30)
        assert (await runtime.limits.set("tenant=acme", rate=5)).rule.rate == (5, 1)


async def test_unknown_limit_says_how_to_load_its_declaration(make_runtime: MakeRuntime) -> None:
    @aj.job("sync", limits=[aj.Concurrency(3, key="crm")])
    async def sync() -> None: ...

    async with make_runtime().client() as operator:
        with pytest.raises(aj.InvalidOption, match=r"Unknown limit 'crm'\..*a runtime that has its job"):
            await operator.limits.pause("crm")
    async with make_runtime(sync).client() as operator:
        await operator.limits.pause("crm")
        assert [usage.key for usage in await operator.limits.list() if usage.is_set] == ["crm"]
