"""Handlers that pause a limit, because a service has asked for a break."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from datetime import timedelta
from email.utils import formatdate
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._cli.manage.limits import print_limits
from actorjobs._store.limits.keys import KeyLocks
from actorjobs._store.limits.overrides import LimitStore
from actorjobs.errors import StoreUnavailable
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import becomes

CRM = aj.Concurrency(100, key="crm")
PER_TENANT = aj.Concurrency(100, by="tenant", key="vendor")
HOUR = 3600
DAY = 24 * HOUR


def reject(key: str) -> None:
    raise aj.Snooze(str(HOUR), pause=key)


@aj.job("pauses:async", limits=PER_TENANT)
async def in_coroutine(key: str) -> None:
    reject(key)


@aj.job("pauses:def", limits=PER_TENANT)
def in_thread(key: str) -> None:
    reject(key)


class Call(BaseModel):
    key: str


class InClass(aj.Job[Call, None]):
    name = "pauses:class"
    limits = PER_TENANT

    async def perform(self, payload: Call, ctx: aj.JobContext[Any]) -> None:
        reject(payload.key)


@aj.job("pauses:last", limits=PER_TENANT, retry=aj.Retry(attempts=1))
async def on_last_attempt(key: str) -> None:
    raise ExceptionGroup("calls", [aj.RetryLater(HOUR, pause=key)])


@aj.job("pauses:step", limits=PER_TENANT)
async def in_step(ctx: aj.DurableContext, key: str) -> None:
    await ctx.step("call", reject, key)


@aj.job("pauses:last-try", limits=PER_TENANT, retry=aj.Retry(attempts=1))
def on_last_try(ctx: aj.DurableContext, key: str) -> None:
    def call() -> None:
        raise aj.RetryLater(HOUR, pause=key)

    ctx.step_sync("call", call)


@aj.job("pauses:chunk", limits=PER_TENANT, chunk=aj.Chunk(10, wait=0))
async def in_chunk(calls: list[Call]) -> None:
    reject(calls[0].key)


@aj.job("pauses:isolated", limits=PER_TENANT, isolation="process")
def in_process(key: str) -> None:
    reject(key)


@aj.job("pauses:isolated-step", limits=PER_TENANT, isolation="process")
async def in_isolated_step(ctx: aj.DurableContext, key: str) -> None:
    await ctx.step("call", reject, key)


@aj.job("pauses:healthy", limits=PER_TENANT)
async def healthy() -> None: ...


every_handler = pytest.mark.parametrize(
    "job",
    [
        *(in_coroutine, in_thread, InClass, on_last_attempt, in_step, on_last_try, in_chunk),
        pytest.param(in_process, marks=pytest.mark.slow),
        pytest.param(in_isolated_step, marks=pytest.mark.slow),
    ],
    ids=["async", "def", "class", "last attempt", "step", "last try", "chunk", "isolated", "isolated step"],
)


async def dispatch(job: Any, key: str) -> Any:
    payload = Call(key=key) if job in (InClass, in_chunk) else key
    return await job.dispatch(payload)


async def list_paused(runtime: aj.Runtime) -> list[str]:
    return [usage.key for usage in await runtime.limits.list() if usage.paused_until]


@pytest.mark.slow_variants
@every_handler
async def test_pause_holds_back_only_the_tenant_that_was_rejected(job: Any, sqlite_url: str) -> None:
    async with JobHarness(job, healthy, store=sqlite_url) as harness:
        with aj.tenant("acme"):
            rejected = await dispatch(job, "vendor")
        await harness.drain()
        assert await list_paused(harness.runtime) == ["vendor=acme"]

        with aj.tenant("acme"):
            held = await healthy.dispatch()
        with aj.tenant("globex"):
            other = await healthy.dispatch()
        await harness.drain()
        assert [(await handle.run()).state for handle in (held, other)] == ["queued", "succeeded"]
        assert "has paused vendor=acme until" in str(await harness.runtime.runs.explain(held.id))

        await rejected.cancel()  # It would pause the limit again.
        await harness.runtime.limits.resume("vendor=acme")
        await harness.drain()
        assert (await held.run()).state == "succeeded"
        assert await list_paused(harness.runtime) == []


@pytest.mark.slow_variants
@every_handler
async def test_resume_starts_only_its_own_tenants_rejected_run(job: Any, sqlite_url: str) -> None:
    async with JobHarness(job, store=sqlite_url) as harness:
        handles: list[Any] = []
        for tenant in ("acme", "globex"):
            with aj.tenant(tenant):
                handles.append(await dispatch(job, "vendor"))
        await harness.advance(minutes=1)
        assert [(await handle.run()).attempt for handle in handles] == [1, 1]
        has_attempts = job not in (on_last_attempt, on_last_try)
        explanation = await harness.runtime.runs.explain(handles[0].id)
        assert ("has paused vendor=acme until" in str(explanation)) == has_attempts

        await harness.runtime.limits.resume("vendor=acme")
        await harness.drain()
        assert [(await handle.run()).attempt for handle in handles] == [1 + has_attempts, 1]


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_resumed", [True, False])
@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("kind", [aj.Snooze, aj.RetryLater])
async def test_pause_holds_the_rejected_run_in_its_order(
    kind: type[aj.Snooze | aj.RetryLater], is_step: bool, is_resumed: bool, every_url: str
) -> None:
    calls: list[int] = []

    async def send(number: int) -> None:
        calls.append(number)
        if len(calls) == 1:
            raise kind(HOUR, pause="crm")

    async def send_in_step(ctx: aj.DurableContext, number: int) -> None:
        await ctx.step("send", send, number)

    handler: Any = send_in_step if is_step else send
    job = aj.job("pauses:ordered", limits=[CRM, aj.Ordered(by=lambda _: "all", key="order")])(handler)
    async with JobHarness(job, store=every_url) as harness:
        first = await job.options(expires_in=60).dispatch(0)
        await job.dispatch(1)
        await harness.advance(HOUR - 5)
        assert calls == [0]
        if is_resumed:
            await harness.runtime.limits.resume("crm")
        await harness.advance(0 if is_resumed else 10)
        assert calls == [0, 0, 1]
        run = await first.run()
        assert (run.state, run.attempt, run.failures) == ("succeeded", 2, int(kind is aj.RetryLater and not is_step))


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("cause", ["beyond the maximum", "failed write", "skipped key", "no value"])
async def test_run_keeps_a_delay_that_no_pause_covers(
    cause: str, is_step: bool, sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay = 40 * DAY if cause == "beyond the maximum" else HOUR
    calls: list[None] = []

    async def send() -> None:
        calls.append(None)
        if len(calls) == 1:
            raise aj.Snooze(delay, pause="vendor")

    async def send_in_step(ctx: aj.DurableContext) -> None:
        await ctx.step("send", send)

    async def fail(*_: object) -> None:
        raise StoreUnavailable("The store is down.")

    if cause == "failed write":
        monkeypatch.setattr(LimitStore, "pause", fail)
    elif cause == "skipped key":
        monkeypatch.setattr(KeyLocks, "is_contended", lambda *_: bool(calls))
    handler: Any = send_in_step if is_step else send
    job = aj.job("pauses:uncovered", limits=PER_TENANT)(handler)
    async with JobHarness(job, store=sqlite_url) as harness:
        with aj.tenant(None if cause == "no value" else "acme"):
            handle = await job.dispatch()
        await harness.drain()
        await harness.runtime.limits.resume("vendor")
        await harness.drain()
        assert len(calls) == 1
        assert ((await handle.run()).available_at - harness.clock.now()).total_seconds() == pytest.approx(delay, abs=1)


async def test_timeout_keeps_a_backoff_that_is_longer_than_the_pause(sqlite_url: str) -> None:
    @aj.job("pauses:timeout", limits=CRM, timeout=5, retry=aj.Retry(backoff=aj.Fixed(HOUR)))
    async def call() -> None:
        try:
            await harness.clock.sleep(60)
        finally:
            raise aj.RetryLater(30, pause="crm")

    async with JobHarness(call, store=sqlite_url) as harness:
        handle = await call.dispatch()
        await harness.advance(10)
        assert await list_paused(harness.runtime) == ["crm"]
        await harness.advance(minutes=30)
        assert (await handle.run()).attempt == 1


async def test_step_waits_while_another_branch_keeps_the_attempt_running(sqlite_url: str) -> None:
    calls: list[None] = []

    async def send() -> None:
        calls.append(None)
        if len(calls) == 1:
            raise aj.Snooze(60, pause="crm")

    @aj.job("pauses:busy", limits=CRM)
    async def call(ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.step("long", harness.clock.sleep, 100), ctx.step("send", send))

    async with JobHarness(call, store=sqlite_url) as harness:
        handle = await call.dispatch()
        await harness.advance(59)
        assert len(calls) == 1
        await harness.advance(60)
        run = await handle.run()
        assert (run.state, run.attempt, len(calls)) == ("succeeded", 1, 2)


@pytest.mark.parametrize("cause", ["cancel", "deadline"])
async def test_pause_holds_a_shielded_step_of_a_run_that_must_stop(cause: str, sqlite_url: str) -> None:
    @aj.job("pauses:shielded", limits=CRM, deadline=60 if cause == "deadline" else None)
    async def call(ctx: aj.DurableContext) -> None:
        await ctx.options(shield=True).step("call", reject, "crm")

    async with JobHarness(call, store=sqlite_url) as harness:
        handle = await call.dispatch()
        await harness.drain()
        if cause == "cancel":
            await handle.cancel()
        await harness.advance(minutes=30)
        assert (await handle.run()).attempt == 1
        await harness.advance(hours=1)
        assert (await handle.run()).attempt == 2


@pytest.mark.slow_variants
@every_handler
async def test_unknown_key_is_recorded_on_the_run(job: Any, sqlite_url: str) -> None:
    async with JobHarness(job, store=sqlite_url) as harness:
        with aj.tenant("acme"):
            handle = await dispatch(job, "vendro")
        await harness.drain()
        run = await handle.run()
        assert run.state == ("dead_lettered" if job in (on_last_attempt, on_last_try) else "retrying")
        assert "got 'vendro'. Use one of its keys: 'vendor'." in run.errors[-1].message
        assert await list_paused(harness.runtime) == []


async def test_run_without_a_value_delays_only_itself(sqlite_url: str) -> None:
    async with JobHarness(in_coroutine, healthy, store=sqlite_url) as harness:
        rejected = await in_coroutine.dispatch("vendor")
        await harness.drain()
        other = await healthy.dispatch()
        await harness.drain()
        assert (await rejected.run()).errors == ()
        assert (await other.run()).state == "succeeded"


async def test_chunk_on_its_last_attempt_pauses_its_limit(sqlite_url: str) -> None:
    @aj.job("pauses:last-chunk", limits=CRM, chunk=aj.Chunk(2, wait=60), retry=aj.Retry(attempts=1))
    async def call(payloads: list[Call]) -> None:
        calls.append([payload.key for payload in payloads])
        raise aj.RetryLater(HOUR, pause="crm")

    calls: list[list[str]] = []
    async with JobHarness(call, store=sqlite_url) as harness:
        await harness.runtime.dispatch_many([call.envelope(Call(key=key)) for key in "ab"])
        await harness.advance(minutes=2)
        assert calls == [["a", "b"]]


async def test_step_pauses_its_limit_while_the_attempt_continues(sqlite_url: str) -> None:
    finish = asyncio.Event()

    @aj.job("pauses:branches", limits=CRM)
    async def call(ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.step("long", finish.wait), ctx.step("call", reject, "crm"))

    async with aj.Runtime(store=sqlite_url, jobs=[call]) as runtime:
        handle = await call.dispatch()
        await becomes(lambda: list_paused(runtime))
        assert (await handle.run()).state == "running"
        finish.set()


async def test_shorter_pause_does_not_shorten_a_longer_pause(every_url: str) -> None:
    @aj.job("pauses:overlap", limits=CRM)
    async def call(ctx: aj.JobContext[Any], starts_after: int, seconds: int) -> None:
        if ctx.attempt == 1:
            await harness.clock.sleep(starts_after)
            raise aj.Snooze(seconds, pause="crm")

    async with JobHarness(call, store=every_url) as harness:
        start = harness.clock.now()
        *_, short = await harness.runtime.dispatch_many([call.envelope(*each) for each in [(1, 5), (2, 20), (3, 1)]])
        await harness.advance(seconds=21)
        [usage] = await harness.runtime.limits.list()
        assert usage.paused_until is not None
        assert (usage.paused_until - start).total_seconds() == pytest.approx(22, abs=0.1)
        assert (await short.run()).attempt == 1
        await harness.advance(seconds=2)
        assert (await short.run()).state == "succeeded"


@pytest.mark.slow_variants
@pytest.mark.parametrize(("kind", "calls"), [(aj.RetryLater, 60), (aj.RetryLater, 300), (aj.Snooze, 300)])
async def test_backlog_follows_the_quota(kind: type[aj.Snooze | aj.RetryLater], calls: int, every_url: str) -> None:
    accepted = Counter[float]()
    rejected = Counter[float]()

    @aj.job("pauses:quota", limits=CRM)
    async def call(number: int) -> None:
        window, elapsed = divmod((harness.clock.now() - start).total_seconds(), 30)
        if accepted[window] >= 20:
            rejected[window] += 1
            raise kind(30 - elapsed, pause="crm")
        accepted[window] += 1

    async with JobHarness(call, store=every_url, queues={"default": aj.Queue(10)}) as harness:
        start = harness.clock.now()
        handles = await harness.runtime.dispatch_many([call.envelope(number) for number in range(calls)])
        await harness.advance(seconds=1.1 * 30 * (calls / 20 - 1))
        runs = [await handle.run() for handle in handles]
    assert {run.state for run in runs} == {"succeeded"}
    assert max(rejected.values()) <= 10
    assert sum(run.failures for run in runs) == (rejected.total() if kind is aj.RetryLater else 0)


async def test_resume_from_a_client_releases_a_backlog_with_rabbitmq(
    postgres_url: str, rabbitmq_server: str, namespace: str
) -> None:
    calls: list[int] = []

    @aj.job("pauses:rabbit", limits=CRM, retry=aj.Retry(attempts=1))
    async def call(number: int) -> None:
        calls.append(number)
        if len(calls) == 100:
            reject("crm")

    async def is_quiet() -> bool:
        [usage] = await client.limits.list()
        return usage.paused_until is not None and usage.running == 0

    options: dict[str, Any] = {"store": postgres_url, "broker": rabbitmq_server, "namespace": namespace, "jobs": [call]}
    async with aj.Runtime(**options, queues={"default": aj.Queue(1)}), aj.Runtime(**options).client() as client:
        handles = await client.dispatch_many([call.envelope(number) for number in range(150)])
        await becomes(is_quiet)
        assert len(calls) == 100
        await client.limits.resume("crm")
        for handle in handles:
            await handle.result(timeout=60)
        assert sorted(calls) == sorted([*range(150), calls[99]])


@pytest.mark.parametrize("kind", [aj.Snooze, aj.RetryLater])
@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120),
        (" 1.5 ", 1.5),
        (formatdate(1_000_600, usegmt=True), 600),
        ("Monday, 12-Jan-70 13:56:40 GMT", 600),
        ("Mon Jan 12 13:56:40 1970", 600),
        (formatdate(0, usegmt=True), 0),
        (str(31 * DAY), 31 * DAY),
        (formatdate(1_000_000 + 31 * DAY, usegmt=True), 31 * DAY),
        *((absurd, 10) for absurd in (str(31 * DAY + 1), "1799500000", "9" * 400, "Fri, 31 Dec 9999 23:59:59 GMT")),
        *((malformed, 10) for malformed in (None, "", "soon", "-5", "nan", "Mon, 99 Jan 2030 00:00:00 GMT")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_delay_can_be_a_retry_after_header(
    kind: type[aj.Snooze | aj.RetryLater], header: str | None, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_000_000.0)
    assert kind(header).delay == seconds


@pytest.mark.parametrize(
    ("retry_after", "seconds"),
    [("600", 600), ("1799500000", 5), ("Fri, 31 Dec 9999 23:59:59 GMT", 5), (40 * DAY, 40 * DAY)],
)
def test_only_the_text_of_an_errors_retry_after_is_limited_to_a_month(retry_after: str | int, seconds: int) -> None:
    error: Any = OSError()
    error.retry_after = retry_after
    assert aj.Retry(backoff=aj.Fixed(5)).delay(1, error, lambda: 0.0) == seconds


async def test_absurd_pause_ends_after_a_month(sqlite_url: str) -> None:
    @aj.job("pauses:absurd", limits=CRM)
    async def call() -> None:
        raise aj.Snooze(timedelta(days=3650), pause="crm")

    async with JobHarness(call, store=sqlite_url) as harness:
        await call.dispatch()
        await harness.drain()
        [usage] = await harness.runtime.limits.list()
        assert usage.paused_until is not None
        assert timedelta(days=30) < usage.paused_until - harness.clock.now() <= timedelta(days=31)


async def test_command_shows_the_end_of_a_pause(
    sqlite_url: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "200")  # A pause that ends tomorrow has a date, which 80 columns cannot fit.
    async with JobHarness(in_coroutine, store=sqlite_url) as harness:
        with aj.tenant("acme"):
            await in_coroutine.dispatch("vendor")
        await harness.drain()
        print_limits(await harness.runtime.limits.list(), as_json=False)
    assert "paused until" in capsys.readouterr().out
