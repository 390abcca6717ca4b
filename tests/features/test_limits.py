"""Limits as an application and its operators use them."""

from __future__ import annotations

import asyncio
import math
from collections import Counter

import pytest

import actorjobs as aj
from actorjobs._brokers import notifier
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.support.waiting import until

limiters: dict[str, asyncio.Event] = {}
working, most = Counter[str](), Counter[str]()


@pytest.fixture(autouse=True)
def fresh() -> None:
    for one in (limiters, working, most):
        one.clear()


@aj.job("test:limited", queue="limited", limits=[aj.Concurrency(2, by="customer")])
async def limited(customer: str, seconds: float = 0.0) -> None:
    working[customer] += 1
    most[customer] = max(most[customer], working[customer])
    if gate := limiters.get(customer):
        await gate.wait()
    await asyncio.sleep(seconds)
    working[customer] -= 1


@aj.job("test:free", queue="limited")
async def free() -> None: ...


@aj.job("test:stepwise")
async def stepwise(ctx: aj.JobContext) -> None:
    await ctx.step("seven", lambda: 7)


@aj.job("test:api", queue="api", limits=[aj.Breaker(key="api", after=2, of=2, pause=60)], retry=aj.Retry(attempts=1))
async def call(fails: bool) -> None:
    if fails:
        raise ConnectionError("no answer")


async def test_a_run_that_has_waited_for_another_starts_beside_a_full_limit(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "POLL_SECONDS", math.inf)
    limiters["a"] = asyncio.Event()
    async with make_runtime(limited, free):
        handles = [await limited.dispatch("a") for _ in range(3)]
        await until(lambda: working == {"a": 2})
        for _ in range(10):
            first = await free.dispatch()
            await (await free.options(after=first).dispatch()).result(timeout=60)
        limiters["a"].set()
        for handle in handles:
            await handle.result(timeout=60)


async def test_the_next_one_starts_as_soon_as_there_is_room(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "POLL_SECONDS", math.inf)
    limiters.update(a=asyncio.Event(), b=asyncio.Event())
    async with make_runtime(limited, free):
        handles = [await limited.dispatch(customer, 0.02) for customer in "ab" * 20]
        await (await free.dispatch()).result(timeout=60)
        await until(lambda: working == {"a": 2, "b": 2})
        for gate in limiters.values():
            gate.set()
        for handle in handles:
            await handle.result(timeout=60)
        assert most == {"a": 2, "b": 2}


async def test_who_waits_is_told_for_what(make_runtime: MakeRuntime) -> None:
    limiters["a"] = asyncio.Event()
    async with make_runtime(limited, free) as runtime:
        first, second, third = [await limited.dispatch("a") for _ in range(3)]
        while working["a"] < 2:
            await asyncio.sleep(0.01)
        explained = await runtime.runs.explain(third.id)
        told = " ".join(explained.reasons)
        assert explained.status == "limited"
        assert "customer=a is reached: 2 at once" in told
        assert first.id in told
        assert second.id in told
        assert [finding.level for finding in await runtime.diagnose() if finding.check == "queue limited"] == ["ok"]
        limiters["a"].set()
        await third.result(timeout=60)


async def test_every_process_follows_an_operator(make_runtime: MakeRuntime) -> None:
    limiters["a"] = asyncio.Event()
    async with make_runtime(limited, free) as runtime, make_runtime().client() as operator:
        handles = [await limited.dispatch("a") for _ in range(4)]
        await operator.limits.set("customer=a", concurrency=3, reason="they have paid")
        await until(lambda: working["a"] == 3)
        [use] = [one for one in await runtime.limits.list() if one.key == "customer=a"]
        assert (use.running, use.waiting, use.is_full, use.is_set, use.reason) == (3, 1, True, True, "they have paid")
        await operator.limits.clear("customer=a")
        limiters["a"].set()
        for handle in handles:
            await handle.result(timeout=60)
        with pytest.raises(aj.InvalidOption):
            await operator.limits.set("customer=a")
        with pytest.raises(aj.InvalidOption):
            await operator.limits.set("two words", concurrency=1)


async def test_a_limit_holds_on_another_queue_too(make_runtime: MakeRuntime) -> None:
    limiters["a"] = asyncio.Event()
    async with make_runtime(limited, free, queues={"other": 10}):
        handles = [await limited.options(queue="other", delay=delay).dispatch("a") for delay in (0, 0, 0, 0.1, 0.1)]
        await until(lambda: working["a"] >= 2)
        # This run is due last, so the worker has considered all others when it ends.
        await (await free.options(queue="other", delay=0.1).dispatch()).result(timeout=60)
        assert most["a"] == 2
        limiters["a"].set()
        for handle in handles:
            await handle.result(timeout=60)
        assert most["a"] == 2


async def test_a_breaker_waits_for_a_dependency(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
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


async def test_a_virtual_clock_passes_the_time_of_a_rate(make_runtime: MakeRuntime) -> None:
    @aj.job("test:rated", limits=[aj.Rate(10, per=60)])
    async def rated() -> None: ...

    clock = aj.VirtualClock()
    async with make_runtime(rated, clock=clock) as runtime:
        await runtime.dispatch_many([rated.envelope() for _ in range(35)])
        for minute in range(1, 5):
            await clock.advance(seconds=1)
            done = (await runtime.runs.count_by_state())[aj.RunState.SUCCEEDED]
            assert done == min(10 * minute, 35)
            await clock.advance(seconds=60)


async def test_everything_about_a_tenant_is_exported(make_runtime: MakeRuntime) -> None:
    async with make_runtime(stepwise) as runtime:
        for tenant in ("acme", "acme", "other"):
            await (await stepwise.options(tenant=tenant).dispatch()).result(timeout=60)
        found = [one async for one in runtime.runs.export(tenant="acme")]
        assert [one["run"].tenant for one in found] == ["acme", "acme"]
        assert all(len(one["attempts"]) == 1 and len(one["history"]) >= 3 for one in found)
        assert [step.result for one in found for step in one["steps"]] == ["7", "7"]


async def test_without_limits_of_its_own_a_run_starts_when_the_last_pause_is_over(sqlite_url: str) -> None:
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
