"""Run metrics, recorded with explicit meter providers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import metrics as api
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON
from pydantic import BaseModel
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import actorjobs as aj
from actorjobs._engine import executor
from actorjobs._model.claims import ClaimRequest
from actorjobs._store.reports import WorkerInfo
from actorjobs._support.clock import VirtualClock
from actorjobs.telemetry._metrics.catalog import LONG_SECONDS, METRICS, SECONDS
from tests.telemetry.support.measured import Measured

MakeRuntime = Callable[..., aj.Runtime]
STATE = "actorjobs.run.state"
OUTCOME = "actorjobs.attempt.outcome"
QUEUE = "actorjobs.queue.name"
JOB = "actorjobs.job.name"
TENANT = "actorjobs.tenant.id"
QUICK = aj.Retry(attempts=3, backoff=aj.Fixed(0.01))


class Work(BaseModel):
    n: int = 0


@aj.job("test:work", queue="work", retry=QUICK)
async def work(payload: Work, ctx: aj.JobContext) -> int:
    if ctx.attempt <= payload.n:
        raise ValueError("not yet")
    return payload.n


@aj.job("test:slow", queue="work", timeout=0.05, retry=aj.Retry(attempts=1))
async def slow(payload: Work) -> None:
    await asyncio.sleep(3600)


@aj.job("test:endless", queue="work")
async def endless(payload: Work) -> None:
    await asyncio.sleep(3600)


@aj.job("test:snoozing", queue="work")
async def snoozing(payload: Work, ctx: aj.JobContext) -> None:
    if ctx.state.get("snoozed"):
        return
    await ctx.checkpoint(snoozed=True)
    raise aj.Snooze(0.01)


@pytest.fixture
def measured() -> Measured:
    return Measured()


@pytest.fixture
def make_runtime(runs_url: str, measured: Measured) -> MakeRuntime:
    def make(*jobs: Any, **options: Any) -> aj.Runtime:
        defaults = {"store": runs_url, "jobs": jobs, "grace": 2, "queues": {"work": 4}}
        return aj.Runtime(**{**defaults, "meter_provider": measured.provider, **options})

    return make


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_sampled", [True, False])
async def test_durations_have_the_span_of_a_sampled_attempt_as_their_exemplar(
    make_runtime: MakeRuntime, measured: Measured, is_sampled: bool
) -> None:
    provider = TracerProvider(sampler=ALWAYS_ON if is_sampled else ALWAYS_OFF)
    async with make_runtime(work, tracer_provider=provider) as runtime:
        run = await work.dispatch(Work())
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
    metrics = measured.metrics()  # Each collection resets the exemplars.
    for name in ("actorjobs.queue.wait.duration", "actorjobs.attempt.duration", "actorjobs.run.duration"):
        [point] = metrics[name].data.data_points
        spans = [(f"{exemplar.trace_id:032x}", f"{exemplar.span_id:016x}") for exemplar in point.exemplars]
        assert spans == ([(attempt.trace_id, attempt.span_id)] if is_sampled else []), name


@pytest.mark.slow
async def test_successful_run_is_measured(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work):
        run = await work.dispatch(Work())
        await run.result(timeout=60)
    assert measured.values("messaging.client.sent.messages", "messaging.destination.name", "error.type") == {
        ("work", None): 1
    }
    assert measured.values("messaging.client.consumed.messages", "messaging.destination.name") == {"work": 1}
    assert measured.values("actorjobs.runs", QUEUE, JOB, STATE) == {("work", "test:work", "succeeded"): 1}
    assert measured.values("actorjobs.attempt.duration", QUEUE, JOB, OUTCOME, "error.type") == {
        ("work", "test:work", "succeeded", None): 1
    }
    assert measured.values("messaging.client.operation.duration", "messaging.operation.name") == {
        "send": 1,
        "settle": 1,
    }
    for name in ("messaging.process.duration", "actorjobs.queue.wait.duration", "actorjobs.run.duration"):
        assert measured.total(name) == 1, name
    assert measured.sum("messaging.process.duration") == measured.sum("actorjobs.attempt.duration")
    assert measured.sum("actorjobs.run.duration") >= measured.sum("actorjobs.attempt.duration")
    systems = {point.attributes["messaging.system"] for point in measured.points("messaging.process.duration")}
    assert systems == {"actorjobs"}
    for name in ("actorjobs.retries", "actorjobs.dead_letters", "actorjobs.leases.lost", "actorjobs.settles.stale"):
        assert measured.total(name) == 0, name


@pytest.mark.slow
async def test_retries_are_counted(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work):
        await (await work.dispatch(Work(n=2))).result(timeout=60)
    assert measured.values("actorjobs.retries", QUEUE, JOB) == {("work", "test:work"): 2}
    assert measured.values("actorjobs.attempt.duration", OUTCOME, "error.type") == {
        ("failed", "ValueError"): 2,
        ("succeeded", None): 1,
    }
    assert measured.values("messaging.process.duration", "error.type") == {"ValueError": 2, None: 1}
    assert measured.total("messaging.client.sent.messages") == 1  # A retry is not a dispatch.
    assert measured.total("messaging.client.consumed.messages") == 3
    assert measured.values("actorjobs.runs", STATE) == {"succeeded": 1}
    assert measured.total("actorjobs.run.duration") == 1


@pytest.mark.slow
async def test_dead_letters_are_counted(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work, slow):
        for run in (await work.dispatch(Work(n=9)), await slow.dispatch(Work())):
            with pytest.raises(aj.RunFailed):
                await run.result(timeout=60)
    assert measured.values("actorjobs.dead_letters", JOB) == {"test:work": 1, "test:slow": 1}
    assert measured.values("actorjobs.runs", STATE) == {"dead_lettered": 2}
    assert measured.values("actorjobs.retries", JOB) == {"test:work": 2}
    assert measured.values("actorjobs.attempt.duration", JOB, OUTCOME) == {
        ("test:work", "failed"): 3,
        ("test:slow", "timed_out"): 1,
    }


@pytest.mark.slow
async def test_canceled_runs_are_counted(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work, endless):
        waiting = await work.options(delay=3600).dispatch(Work())
        running = await endless.dispatch(Work())
        await measured.until(lambda: measured.total("messaging.client.consumed.messages") == 1)
        await waiting.cancel()
        await waiting.cancel()  # The run has already finished.
        await running.cancel()
        with pytest.raises(aj.RunFailed):
            await running.result(timeout=60)
    assert measured.values("actorjobs.runs", JOB, STATE) == {
        ("test:work", "canceled"): 1,
        ("test:endless", "canceled"): 1,
    }
    assert measured.values("actorjobs.attempt.duration", OUTCOME) == {"canceled": 1}


@pytest.mark.slow
async def test_cancel_and_snooze_are_not_errors(make_runtime: MakeRuntime, measured: Measured) -> None:
    @aj.job("test:leaving", queue="work")
    async def self_canceling(payload: Work) -> None:
        raise aj.Cancel("no longer needed")

    async with make_runtime(self_canceling, snoozing):
        with pytest.raises(aj.RunFailed):
            await (await self_canceling.dispatch(Work())).result(timeout=60)
        await (await snoozing.dispatch(Work())).result(timeout=60)
    assert measured.values("actorjobs.attempt.duration", OUTCOME, "error.type") == {
        ("canceled", None): 1,
        ("snoozed", None): 1,
        ("succeeded", None): 1,
    }
    assert set(measured.values("messaging.process.duration", "error.type")) == {None}


@pytest.mark.slow
async def test_attempt_duration_matches_its_span(
    make_runtime: MakeRuntime, measured: Measured, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow_lookup(*_: Any) -> None:
        await asyncio.sleep(2)

    monkeypatch.setattr(executor, "previous_attempt", slow_lookup)
    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    async with make_runtime(work, tracer_provider=provider) as runtime:
        run = await work.dispatch(Work(n=1))
        await run.result(timeout=60)
        stored = await run.run()
        attempts = await runtime.runs.attempts(run.id)
    spans = [span for span in exporter.get_finished_spans() if span.name == "process test:work"]
    span_seconds = sum((span.end_time or 0) - (span.start_time or 0) for span in spans) / 1e9
    assert measured.sum("messaging.process.duration") == pytest.approx(span_seconds, abs=1)
    assert measured.sum("actorjobs.attempt.duration") == measured.sum("messaging.process.duration")
    assert len(spans) == 2
    for attempt in attempts:  # The stored start time comes after the slow lookup.
        assert attempt.started_at >= stored.inserted_at + timedelta(seconds=0.3)


@pytest.mark.slow
async def test_expired_runs_are_counted_by_job(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work) as runtime:
        await runtime.queues.pause("work")
        await work.options(expires_in=0.05).dispatch(Work())
        await measured.until(lambda: measured.total("actorjobs.runs") == 1)
    assert measured.values("actorjobs.runs", QUEUE, JOB, STATE) == {("work", "test:work", "expired"): 1}


async def test_deduplicated_dispatches_are_counted(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work).client():
        for _ in range(3):
            await work.options(idempotency_key="one").dispatch(Work())
    assert measured.values("actorjobs.dispatch.deduplicated", QUEUE, JOB) == {("work", "test:work"): 2}
    assert measured.total("messaging.client.sent.messages") == 1
    assert measured.total("messaging.client.operation.duration") == 3


async def test_failed_dispatch_has_an_error_type(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work).client():
        await work.options(idempotency_key="one").dispatch(Work())
        with pytest.raises(aj.IdempotencyConflict):
            await work.options(idempotency_key="one").dispatch(Work(n=1))
    assert measured.values("messaging.client.sent.messages", "error.type") == {None: 1, "IdempotencyConflict": 1}
    assert measured.values("messaging.client.operation.duration", "error.type") == {None: 1, "IdempotencyConflict": 1}


async def test_dispatch_is_counted_while_the_runtime_cannot_open(make_runtime: MakeRuntime, measured: Measured) -> None:
    def get_url() -> str:
        raise ConnectionError("The secret manager is down.")

    async with make_runtime(work, store=get_url).when_reachable() as runtime:
        with pytest.raises(aj.StoreUnavailable):
            await work.dispatch(Work())
        with pytest.raises(aj.StoreUnavailable):
            await runtime.dispatch_many([work.envelope(Work()), work.envelope(Work())])
        with pytest.raises(aj.StoreUnavailable):
            await asyncio.to_thread(work.dispatch_sync, Work())
    assert measured.values("messaging.client.sent.messages", "error.type") == {"StoreUnavailable": 4}


async def test_postponed_attempt_has_an_error_type(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work, encryption=aj.Keys(aj.Keys.generate())).client():
        await work.dispatch(Work())
    async with make_runtime(work):
        await measured.until(lambda: measured.total("actorjobs.attempt.duration") > 0)
    assert measured.values("actorjobs.attempt.duration", OUTCOME, "error.type").keys() == {
        ("snoozed", "EncryptionKeyMissing")
    }


async def test_dispatch_many_is_one_operation(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work).client() as runtime:
        await runtime.dispatch_many([work.envelope(Work(n=n)) for n in range(20)])
    assert measured.total("messaging.client.sent.messages") == 20
    assert measured.total("messaging.client.operation.duration") == 1


async def test_dispatch_in_a_sync_transaction_is_counted(
    make_runtime: MakeRuntime, measured: Measured, tmp_path: Path
) -> None:
    async with make_runtime(work).client() as runtime:

        def dispatch() -> None:
            engine = create_engine(f"sqlite:///{tmp_path}/runs.db")
            with Session(engine) as session, session.begin():
                work.dispatch_sync(Work(), tx=session)
            engine.dispose()

        await asyncio.to_thread(dispatch)
        assert len(await runtime.runs.list()) == 1
    assert measured.values("messaging.client.sent.messages", "messaging.destination.name", "error.type") == {
        ("work", None): 1
    }


@pytest.mark.slow
async def test_snooze_is_not_a_retry(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(snoozing):
        await (await snoozing.dispatch(Work())).result(timeout=60)
    assert measured.values("actorjobs.attempt.duration", OUTCOME) == {"snoozed": 1, "succeeded": 1}
    assert measured.total("actorjobs.retries") == 0


@pytest.mark.slow
async def test_lost_lease_is_counted(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work, meter_provider=None).client() as runtime:
        await runtime.store.workers.register(WorkerInfo(id="ghost", host="gone", boot_id="gone", pid=1))
        await work.dispatch(Work())
        [result] = await runtime.store.attempts.claim_due(
            [ClaimRequest(queue="work", jobs={"test:work": 1}, limit=1)], "ghost"
        )
        assert len(result.claims) == 1
        await runtime.store.workers.declare_dead(await runtime.store.workers.list())
    async with make_runtime(work):
        await measured.until(lambda: measured.total("actorjobs.runs") == 1)
    assert measured.values("actorjobs.leases.lost", QUEUE, JOB) == {("work", "test:work"): 1}
    assert measured.values("actorjobs.runs", STATE) == {"succeeded": 1}
    # The duration of the lost attempt is unknown.
    assert measured.values("actorjobs.attempt.duration", OUTCOME) == {"succeeded": 1}
    assert measured.total("actorjobs.retries") == 0


@pytest.mark.slow
async def test_stale_settlement_is_counted(make_runtime: MakeRuntime, measured: Measured) -> None:
    started = asyncio.Event()
    may_finish = asyncio.Event()

    @aj.job("test:zombie", queue="work", on_lease_loss="continue")
    async def zombie(payload: Work) -> None:
        started.set()
        await may_finish.wait()

    async with make_runtime(zombie) as runtime:
        await zombie.dispatch(Work())
        await started.wait()
        async with runtime.store.engine.begin() as connection:  # Simulate a takeover by another worker.
            await connection.execute(text("UPDATE actorjobs_runs SET attempt = attempt + 1, claimed_by = 'other'"))
        may_finish.set()
        await measured.until(lambda: measured.total("actorjobs.settles.stale") == 1)
    assert measured.values("actorjobs.settles.stale", QUEUE, JOB) == {("work", "test:zombie"): 1}
    assert measured.total("actorjobs.attempt.duration") == 0
    assert measured.total("actorjobs.runs") == 0


async def test_counters_start_at_zero(make_runtime: MakeRuntime, measured: Measured) -> None:
    """Otherwise Prometheus would not see the first dead letter as an increase."""
    async with make_runtime(work, slow).client():
        for name in ("actorjobs.dead_letters", "actorjobs.retries", "actorjobs.leases.lost", "actorjobs.settles.stale"):
            points = {point.attributes[JOB]: point.value for point in measured.points(name)}
            assert points == {"test:work": 0, "test:slow": 0}, name
        states = {point.attributes[STATE] for point in measured.points("actorjobs.runs")}
        assert states == {"succeeded", "dead_lettered", "canceled", "expired"}


@pytest.mark.slow
async def test_queue_wait_starts_when_the_run_is_due(make_runtime: MakeRuntime, measured: Measured) -> None:
    clock = VirtualClock()
    async with make_runtime(work, clock=clock, store="sqlite://") as runtime:
        await work.options(delay=600).dispatch(Work())
        await clock.advance(601)
        assert measured.total("actorjobs.runs") == 1
        assert measured.sum("actorjobs.queue.wait.duration") < 0.1  # The delay does not count as queue wait.
        assert measured.sum("actorjobs.run.duration") == pytest.approx(600, abs=0.1)
        await runtime.queues.pause("work")
        await clock.advance(2)
        await work.dispatch(Work())
        await clock.advance(100)
        await runtime.queues.resume("work")
        await clock.advance(2)
    assert measured.total("actorjobs.queue.wait.duration") == 2
    assert 100.0 <= measured.sum("actorjobs.queue.wait.duration") <= 102.0


@pytest.mark.slow
async def test_only_listed_tenants_get_their_own_series(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work, metric_tenants={"acme"}):
        for tenant in ("acme", "acme", "rival", "other", None):
            await (await work.dispatch(Work(), tenant=tenant)).result(timeout=60)
    for name in ("actorjobs.runs", "actorjobs.queue.wait.duration", "actorjobs.attempt.duration"):
        assert measured.values(name, TENANT) == {"acme": 2, "_other": 2, None: 1}, name


@pytest.mark.slow
async def test_attributes_match_the_catalog(make_runtime: MakeRuntime, measured: Measured) -> None:
    """IDs, tenants, and workers must never become attributes by default."""
    async with make_runtime(work, slow) as runtime:
        runs = [await work.dispatch(Work(n=n), tenant=f"tenant-{n}", tags=["t"]) for n in range(3)]
        runs.append(await slow.dispatch(Work()))
        for run in runs:
            await runtime.runs.wait(run.id, 60)
        await measured.until(lambda: bool(measured.points("actorjobs.queue.depth")))
        seen = measured.metrics()
    catalog = {metric.name: metric for metric in METRICS}
    assert {"actorjobs.runs", "actorjobs.retries", "actorjobs.worker.slots", "actorjobs.queue.depth"} <= set(seen)
    for name, metric in seen.items():
        for point in metric.data.data_points:
            assert set(point.attributes) <= set(catalog[name].attributes) - {TENANT}, name
            assert not any(str(value).startswith("tenant-") for value in point.attributes.values())


@pytest.mark.slow
async def test_buckets_match_the_catalog(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work):
        await (await work.dispatch(Work())).result(timeout=60)
    bounds = {metric.name: metric.bounds for metric in METRICS if metric.bounds}
    seen = {name: metric for name, metric in measured.metrics().items() if name in bounds}
    for name, metric in seen.items():
        assert all(point.explicit_bounds == bounds[name] for point in metric.data.data_points), name
    assert {bounds[name] for name in seen} == {SECONDS, LONG_SECONDS}
    assert LONG_SECONDS[-1] == 3600


@pytest.mark.slow
async def test_units_and_descriptions_match_the_catalog(make_runtime: MakeRuntime, measured: Measured) -> None:
    async with make_runtime(work):
        await (await work.dispatch(Work())).result(timeout=60)
    catalog = {metric.name: (metric.unit, metric.description) for metric in METRICS}
    for name, metric in measured.metrics().items():
        assert (metric.unit, metric.description) == catalog[name]


@pytest.mark.slow
async def test_runtimes_that_share_a_provider_are_summed(tmp_path: Path, measured: Measured) -> None:
    def make(name: str) -> aj.Runtime:
        store = f"sqlite:///{tmp_path}/{name}.db"
        return aj.Runtime(store=store, jobs=[work], queues={"work": 3}, meter_provider=measured.provider)

    async with make("a") as first, make("b") as second:
        for runtime in (first, second):
            await (await runtime.dispatch(work, Work())).result(timeout=60)
        await measured.until(lambda: measured.total("actorjobs.worker.slots.limit") == 6)
        assert measured.values("actorjobs.runs", QUEUE) == {"work": 2}
    assert measured.points("actorjobs.worker.slots.limit") == []
    async with make("a"):  # A reopened runtime continues the count.
        await (await work.dispatch(Work())).result(timeout=60)
    assert measured.values("actorjobs.runs", QUEUE) == {"work": 3}


@pytest.mark.slow
@pytest.mark.parametrize("provider", [None, api.NoOpMeterProvider()])
async def test_without_an_sdk_nothing_is_measured(
    make_runtime: MakeRuntime, provider: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    created: list[object] = []
    monkeypatch.setattr("actorjobs._runtime.metrics.RuntimeMetrics", created.append)
    async with make_runtime(work, meter_provider=provider):
        await (await work.dispatch(Work())).result(timeout=60)
    assert created == []


@pytest.mark.slow
async def test_disabled_sdk_measures_nothing(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    created: list[object] = []
    monkeypatch.setattr("actorjobs._runtime.metrics.RuntimeMetrics", created.append)
    async with make_runtime(work, meter_provider=MeterProvider()):
        await (await work.dispatch(Work())).result(timeout=60)
    assert created == []


@pytest.mark.slow
async def test_slow_and_failing_observers_do_not_block_metrics(
    make_runtime: MakeRuntime, measured: Measured, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def sleeps(_observation: aj.types.Observation) -> None:
        await asyncio.sleep(3600)

    def fails(_observation: aj.types.Observation) -> None:
        raise RuntimeError("observer failed")

    monkeypatch.setattr("actorjobs._engine.observers.CLOSE_SECONDS", 0.05)
    async with make_runtime(work, observers=[fails, sleeps]):
        for _ in range(5):
            await (await work.dispatch(Work())).result(timeout=60)
        await measured.until(lambda: measured.values("actorjobs.runs", STATE) == {"succeeded": 5})


async def test_metric_tenants_rejects_a_single_string(make_runtime: MakeRuntime) -> None:
    with pytest.raises(aj.InvalidOption, match="Expected metric_tenants to be a collection of tenants"):
        make_runtime(work, metric_tenants="acme")
