"""Rate limits whose starts have a cost, and limits on fields that a stored payload omits."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel

import actorjobs as aj
from actorjobs.testing import RecordingDispatcher
from tests.conftest import MakeRuntime

TOKENS = aj.Rate(100, per=60, cost="tokens", key="tokens")


class Calls:
    """A record of the minute in which each call of a fake API has started."""

    def __init__(self, clock: aj.VirtualClock) -> None:
        self._clock = clock
        self._began_at = clock.monotonic()
        self.minutes: dict[str, int] = {}

    def record(self, name: str) -> None:
        self.minutes[name] = int((self._clock.monotonic() - self._began_at) // 60)

    def job(self, limits: Any = TOKENS, name: str = "llm:complete", **options: Any) -> Any:
        @aj.job(name, limits=limits, **options)
        async def complete(name: str, tokens: int = 60, customer: str = "", output: int = 0) -> None:
            self.record(name)

        return complete


@pytest.fixture
def calls(clock: aj.VirtualClock) -> Calls:
    return Calls(clock)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("costs", "minutes"),
    [
        ([40, 40, 20, 1], [0, 0, 0, 1]),
        ([60, 90, 5, 5, 5], [0, 1, 1, 1, 2]),
        ([100, 0, 0, 100], [0, 0, 0, 1]),
    ],
    ids=["exact", "cheap runs wait", "free runs"],
)
async def test_start_uses_its_cost(
    make_runtime: MakeRuntime,
    every_url: str,
    clock: aj.VirtualClock,
    calls: Calls,
    costs: Sequence[int],
    minutes: Sequence[int],
) -> None:
    job = calls.job()
    async with make_runtime(job, store=every_url, clock=clock) as runtime:
        await runtime.dispatch_many([job.envelope(str(index), tokens) for index, tokens in enumerate(costs)])
        await clock.advance(minutes=3)
    assert [calls.minutes[str(index)] for index in range(len(costs))] == minutes


async def test_constant_cost_shares_a_key_with_the_default_cost(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    heavy = calls.job(aj.Rate(10, per=60, cost=9, key="api"), "api:heavy")
    light = calls.job(aj.Rate(10, per=60, key="api"), "api:light")
    async with make_runtime(heavy, light, clock=clock):
        for job, name in [(heavy, "a"), (light, "b"), (light, "c"), (heavy, "d"), (light, "e")]:
            await job.dispatch(name)
            await clock.advance(1)
        await clock.advance(minutes=3)
    assert calls.minutes == {"a": 0, "b": 0, "c": 1, "d": 1, "e": 2}


async def test_each_tenant_has_a_budget_for_tokens_and_for_requests(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job(
        [
            aj.Rate(2, per=60, by="tenant", key="requests"),
            aj.Rate(1_000_000_000, per=60, cost="tokens", by="tenant", key="tokens"),
        ]
    )
    async with make_runtime(job, clock=clock):
        for tenant, tokens in [("big", 600_000_000), ("small", 1)]:
            for number in range(3):
                await job.options(tenant=tenant).dispatch(f"{tenant}{number}", tokens)
        await clock.advance(minutes=3)
    assert calls.minutes == {"big0": 0, "big1": 1, "big2": 2, "small0": 0, "small1": 0, "small2": 1}


async def test_run_is_charged_on_all_of_its_keys_or_none(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job([TOKENS, aj.Rate(10, per=60, cost="output", key="output")])
    async with make_runtime(job, store=every_url, clock=clock) as runtime:
        await job.dispatch("a", 10, output=8)
        await job.options(delay=1).dispatch("b", 20, output=7)
        await clock.advance(30)
        assert {limit.key: limit.used_units for limit in await runtime.limits.list()} == {"tokens": 10, "output": 8}
        await clock.advance(40)
        assert {limit.key: limit.used_units for limit in await runtime.limits.list()} == {"tokens": 20, "output": 7}


async def test_every_attempt_is_charged(make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls) -> None:
    @aj.job("llm:flaky", limits=TOKENS, retries=2, retry_delay=1)
    async def flaky(ctx: aj.JobContext, tokens: int) -> None:
        calls.record(str(ctx.attempt))
        raise ConnectionError

    async with make_runtime(flaky, clock=clock):
        await flaky.dispatch(50)
        await clock.advance(minutes=2)
    assert calls.minutes == {"1": 0, "2": 0, "3": 1}


async def test_cheap_runs_in_many_partitions_do_not_starve_an_expensive_one(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job([TOKENS, aj.Concurrency(1, by="customer")])
    other = calls.job(aj.Concurrency(1), "other:work")
    async with make_runtime(job, other, store=every_url, clock=clock, queues={"default": 1}) as runtime:
        for second in range(0, 60, 10):
            await job.dispatch(f"early{second}", 15, "early")
            await clock.advance(10)
        await job.dispatch("expensive", 100, "zzz")
        await clock.settle()
        await runtime.dispatch_many([job.envelope(f"cheap{number}", 5, f"c{number}") for number in range(40)])
        for _ in range(20):  # Every successful claim keeps the next scan short.
            await other.dispatch("other")
            await clock.advance(4)
        await clock.advance(minutes=3)
    assert calls.minutes["expensive"] == 1
    assert {calls.minutes[f"cheap{number}"] for number in range(40)} == {2, 3}


async def test_new_tenants_in_a_fair_queue_do_not_starve_an_expensive_run(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job()
    async with make_runtime(job, clock=clock, queues={"default": aj.Queue(fair_by="tenant")}):
        for number in range(8):
            await job.options(tenant=f"cheap{number}").dispatch("cheap", 15)
            if number == 0:
                await job.options(tenant="expensive").dispatch("expensive", 95)
            await clock.advance(25)
    assert calls.minutes["expensive"] == 1


@pytest.mark.slow_variants
@pytest.mark.parametrize("has_other_runs", [True, False])
async def test_expensive_run_of_a_served_tenant_keeps_its_turn(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls, has_other_runs: bool
) -> None:
    job = calls.job()
    other = calls.job((), "other:work")
    async with make_runtime(job, other, store=every_url, clock=clock, queues={"default": aj.Queue(fair_by="tenant")}):
        await job.options(tenant="acme").dispatch("first", 20)
        await job.options(tenant="acme").dispatch("expensive", 90)
        for number in range(3):
            await clock.advance(40)
            if has_other_runs:
                await other.options(tenant="acme").dispatch("other")
            await job.options(tenant=f"cheap{number}").dispatch("cheap", 20)
    assert calls.minutes["expensive"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
async def test_expensive_backlog_and_cheap_tenants_take_turns(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls, workers: int
) -> None:
    job = calls.job()
    queues = {"default": aj.Queue(fair_by="tenant")}
    async with AsyncExitStack() as stack:
        for _ in range(workers):
            runtime = await stack.enter_async_context(make_runtime(job, store=every_url, clock=clock, queues=queues))
        await runtime.dispatch_many([job.options(tenant="acme").envelope(f"big{number}", 90) for number in range(12)])
        for number in range(12):
            await clock.advance(45)
            await runtime.dispatch_many([job.options(tenant=f"t{number}").envelope(f"cheap{number}", 20)])
    # Each worker keeps its own turns.
    assert {"big0", "big1", "big2", *(f"cheap{number}" for number in range(5))} <= calls.minutes.keys()


async def test_run_that_waits_for_another_limit_holds_back_nothing(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job([TOKENS, aj.Rate(1, per=3600, by="customer")])
    async with make_runtime(job, clock=clock):
        for name, tokens, customer in [("a", 50, "acme"), ("b", 90, "acme"), ("c", 10, "globex")]:
            await job.dispatch(name, tokens, customer)
        await clock.advance(10)
    assert calls.minutes == {"a": 0, "c": 0}


async def test_canceling_an_expensive_run_releases_the_runs_behind_it(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job()
    async with make_runtime(job, clock=clock):
        handles = [await job.dispatch(name, tokens) for name, tokens in [("a", 50), ("b", 90), ("c", 10)]]
        await clock.advance(5)
        assert calls.minutes == {"a": 0}
        await handles[1].cancel()
        await clock.advance(5)
    assert calls.minutes == {"a": 0, "c": 0}


async def test_paused_run_does_not_hold_back_a_shared_budget(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job()
    async with make_runtime(job, store=every_url, clock=clock) as runtime:
        for name, tokens, tenant in [("a", 50, "acme"), ("b", 90, "globex"), ("c", 10, "acme")]:
            await job.options(tenant=tenant).dispatch(name, tokens)
        await clock.advance(5)
        await runtime.limits.pause("tenant=globex")
        await clock.advance(5)
    assert calls.minutes == {"a": 0, "c": 0}


@pytest.mark.slow_variants
@pytest.mark.parametrize("cost", [1, 2, "output"])
async def test_deploy_that_lowers_the_cost_releases_a_waiting_run(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls, cost: int | str
) -> None:
    old = calls.job()
    async with make_runtime(old, clock=clock):
        await old.dispatch("a", 50)
        await old.dispatch("b", 90)
        await clock.advance(5)
    async with make_runtime(calls.job(aj.Rate(100, per=60, cost=cost, key="tokens")), clock=clock):
        await clock.advance(5)
    assert calls.minutes == {"a": 0, "b": 0}


async def test_operators_limit_on_a_tenant_does_not_replace_its_budget(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job(aj.Rate(100, per=60, cost="tokens", by="tenant"))
    async with make_runtime(job, clock=clock) as runtime:
        await runtime.limits.set("tenant=acme", rate=5, per=1)
        await clock.advance(2)
        for name in "ab":
            await job.options(tenant="acme").dispatch(name)
        await clock.advance(minutes=2)
    assert calls.minutes == {"a": 0, "b": 1}


@pytest.mark.slow_variants
@pytest.mark.parametrize("options", [{}, {"delay": 5}])
@pytest.mark.parametrize("tokens", [-1, 101, 1.5, True, None, "5"])
async def test_invalid_cost_is_refused(make_runtime: MakeRuntime, tokens: object, options: dict[str, Any]) -> None:
    @aj.job("llm:loose", limits=TOKENS)
    async def loose(tokens: Any) -> None: ...

    async with make_runtime(loose).client() as runtime:
        with pytest.raises(aj.PayloadInvalid, match="'tokens', the cost of llm:loose, to be an integer from 0 to its"):
            await loose.options(**options).dispatch(tokens)
        assert not list(await runtime.runs.list())


@aj.job("llm:embed", limits=TOKENS)
async def embed(tokens: int) -> None: ...


async def test_recording_dispatcher_refuses_an_invalid_cost() -> None:
    with RecordingDispatcher(), pytest.raises(aj.PayloadInvalid, match="got 101"):
        await embed.dispatch(101)


async def test_run_that_exceeds_the_limit_takes_one_whole_window(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    unlimited = calls.job([])
    async with make_runtime(unlimited, clock=clock).client():
        for name, tokens in [("a", 1), ("huge", 10**12), ("negative", -5), ("b", 1)]:
            await unlimited.dispatch(name, tokens)
    async with make_runtime(calls.job(), clock=clock):
        await clock.advance(minutes=4)
    assert calls.minutes == {"a": 0, "huge": 1, "negative": 2, "b": 3}


async def test_override_counts_units(make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls) -> None:
    job = calls.job()
    async with make_runtime(job, clock=clock) as runtime:
        usage = await runtime.limits.set("tokens", rate=50)
        assert str(usage.rule) == "50 units per 60 s"
        await clock.advance(2)
        for name, tokens in [("a", 30), ("b", 30), ("c", 80), ("d", 1)]:
            await job.dispatch(name, tokens)
        await clock.advance(minutes=4)
    assert calls.minutes == {"a": 0, "b": 1, "c": 2, "d": 3}


async def test_deploy_that_changes_the_cost_applies_to_waiting_runs(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls
) -> None:
    old = calls.job(aj.Rate(100, per=60, cost="output", key="tokens"))
    async with make_runtime(old, store=every_url, clock=clock).client():
        for name in "abc":
            await old.dispatch(name, 60, output=1)
    async with make_runtime(calls.job(), store=every_url, clock=clock):
        await clock.advance(minutes=3)
    assert sorted(calls.minutes.values()) == [0, 1, 2]


async def test_replacement_changes_the_cost(make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls) -> None:
    job = calls.job(unique=aj.Unique(["name"], while_="queued", on_conflict="replace"))
    async with make_runtime(job, clock=clock):
        for name, tokens in [("a", 50), ("b", 90), ("b", 50), ("c", 1)]:
            await job.dispatch(name, tokens)
            await clock.advance(2)
        await clock.advance(minutes=2)
    assert calls.minutes == {"a": 0, "b": 0, "c": 1}


async def test_reports_count_units(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job()
    async with make_runtime(job, store=every_url, clock=clock) as runtime:
        for name, tokens in [("a", 30), ("b", 90), ("c", 20), ("d", 5)]:
            handle = await job.dispatch(name, tokens)
            await clock.advance(1)
        [limit] = await runtime.limits.list()
        assert (limit.is_full, limit.used_units, limit.waiting, limit.waiting_units) == (True, 30, 3, 115)
        explanation = str(await runtime.runs.explain(handle.id))
        assert "Limit (100 units per 60 s) reached for tokens." in explanation
        assert "has used 30 units, and this run and the runs ahead of it need 115." in explanation
        assert "It should start in about 1 m" in explanation
        assert [reason for _, reason in await runtime.store.runs.oldest_ages(["default"])] == ["limited"]
        assert await runtime.store.depth.count_startable("default") == 0
        await runtime.limits.set("tokens", rate=141)
        runtime.store.limits.partitions.settings = await runtime.store.limits.overrides()
        assert await runtime.store.depth.count_startable("default") <= 2


async def test_explain_does_not_estimate_the_start_of_a_run_that_needs_two_busy_keys(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    job = calls.job([aj.Rate(1, per=60, key="one"), aj.Rate(1, per=60, key="other")])
    async with make_runtime(job, clock=clock) as runtime:
        handles = [await job.dispatch(name) for name in "ab"]
        await clock.advance(1)
        explanation = str(await runtime.runs.explain(handles[1].id))
    assert "can overtake it indefinitely" in explanation
    assert "should start" not in explanation


async def test_queue_can_declare_a_cost(make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls) -> None:
    job = calls.job([])
    async with make_runtime(job, clock=clock, queues={"default": aj.Queue(5, limit=TOKENS)}):
        await job.dispatch("a")
        await job.dispatch("b")
        await clock.advance(minutes=2)
    assert calls.minutes == {"a": 0, "b": 1}


async def durable(ctx: aj.DurableContext, tokens: int) -> None: ...


async def plain(words: int) -> None: ...


class Prompt(BaseModel):
    tokens: int = 60


async def chunked(prompts: list[Prompt]) -> None: ...


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        (plain, {}, "field 'tokens'"),
        (durable, {}, "durable job 'llm:job'.*Make the call in a child job"),
        (chunked, {"chunk": aj.Chunk(5)}, "chunked job 'llm:job'.*Make the call in a child job"),
    ],
)
def test_job_that_cannot_be_charged_is_refused(handler: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        aj.job("llm:job", limits=TOKENS, **options)(handler)
    with pytest.raises(aj.InvalidOption, match=message):
        aj.Runtime(jobs=[aj.job("llm:job", **options)(handler)], queues={"default": aj.Queue(limit=TOKENS)})


@pytest.mark.parametrize("cost", [-1, 11, 1.5, True])
def test_invalid_constant_cost_is_refused(cost: Any) -> None:
    with pytest.raises(aj.InvalidOption, match="cost"):
        aj.Rate(10, cost=cost)


def get_provider(arguments: dict[str, Any]) -> object:
    return arguments.get("provider")


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "limit",
    [
        aj.Rate(1, per=60, by="provider"),
        aj.Rate(1, per=60, by=("account", "provider")),
        aj.Rate(1, per=60, by=get_provider),
        TOKENS,
    ],
    ids=["field", "fields", "function", "cost"],
)
async def test_limit_applies_to_the_default_of_an_omitted_field(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls, limit: aj.Rate
) -> None:
    @aj.job("payouts:sync")
    async def old(name: str, account: int) -> None: ...

    @aj.job("payouts:sync", limits=limit)
    async def new(name: str, account: int, provider: str = "stripe", tokens: int = 60) -> None:
        calls.record(name)

    async with make_runtime(old, clock=clock).client():
        await old.dispatch("stored", 1)
    async with make_runtime(new, clock=clock):
        await clock.settle()
        await new.dispatch("complete", 1)
        await clock.advance(minutes=2)
    assert calls.minutes == {"stored": 0, "complete": 1}


async def test_limit_applies_to_the_value_that_a_validator_returns(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    class Sent(BaseModel):
        host: str

    class Received(BaseModel):
        host: Annotated[str, AfterValidator(str.lower)]

    @aj.job("sites:crawl", limits=aj.Rate(1, per=60, by="host"))
    async def crawl(ctx: aj.JobContext, site: Received) -> None:
        calls.record(ctx.run_id)

    async with make_runtime(clock=clock).client() as sender:
        await sender.dispatch_many([aj.JobRef("sites:crawl", Sent, None).envelope(Sent(host=host)) for host in "aA"])
    async with make_runtime(crawl, clock=clock):
        await clock.advance(minutes=2)
    assert sorted(calls.minutes.values()) == [0, 1]


async def test_chain_link_is_charged_the_cost_that_it_receives(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, calls: Calls
) -> None:
    @aj.job("llm:count")
    async def count(text: str) -> Prompt:
        return Prompt(tokens=len(text))

    @aj.job("llm:send", limits=TOKENS)
    async def send(prompt: Prompt) -> None:
        calls.record(str(prompt.tokens))

    async with make_runtime(count, send, clock=clock):
        for length in (70, 30, 40):
            await aj.chain(count.step("x" * length), send.step()).dispatch()
            await clock.advance(1)
        await clock.advance(minutes=2)
    assert calls.minutes == {"70": 0, "30": 0, "40": 1}
