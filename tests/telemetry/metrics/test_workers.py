"""Gauges for pools, the broker, the event loop, and the backlog in the store."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model.actors import RestartReason
from actorjobs._runtime import metrics as runtime_metrics
from actorjobs._store.admin import wait_reasons
from actorjobs._store.reports import Backlog, WorkerInfo
from actorjobs._worker.maintenance.statistics import BacklogRecorder
from actorjobs._worker.maintenance.status import WorkerStatus
from actorjobs.telemetry._metrics.catalog import METRICS, QUEUE_DEPTH, RETRIES
from actorjobs.telemetry._metrics.instruments import MAX_SERIES, get_meters
from tests.brokers.topologies import forget
from tests.telemetry.support.measured import Measured

MakeRuntime = Callable[..., aj.Runtime]
QUEUE = "actorjobs.queue.name"
STATE = "actorjobs.queue.state"
SLOT = "actorjobs.slot.state"


class Work(BaseModel):
    n: int = 0


@aj.job("test:latched", queue="work", retry=aj.Retry(attempts=1))
async def latched(payload: Work, ctx: aj.JobContext[asyncio.Event]) -> None:
    await asyncio.wait_for(ctx.app.wait(), 60)


@aj.job("test:blocks-the-loop", queue="work")
async def blocking(payload: Work) -> None:
    time.sleep(1.5)


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime_metrics, "POLL_INTERVAL", 0.1)
    monkeypatch.setattr(runtime_metrics, "BACKLOG_SECONDS", 0.2)


class Latch:
    """An application context that blocks all handlers until its event is set."""

    def __init__(self) -> None:
        self.event = asyncio.Event()

    async def __aenter__(self) -> asyncio.Event:
        return self.event

    async def __aexit__(self, *_: object) -> None: ...


@pytest.fixture
def make_runtime(runs_url: str) -> MakeRuntime:
    def make(measured: Measured, **options: Any) -> aj.Runtime:
        defaults: dict[str, Any] = {"store": runs_url, "jobs": [latched, blocking], "grace": 2}
        return aj.Runtime(**{**defaults, "queues": {"work": 2}, "meter_provider": measured.provider, **options})

    return make


@pytest.mark.slow
async def test_slot_and_backlog_gauges(make_runtime: MakeRuntime) -> None:
    measured = Measured()
    latch = Latch()
    async with make_runtime(measured, context=lambda: latch) as runtime:
        await runtime.dispatch_many([latched.envelope(Work(n=n)) for n in range(5)])
        await latched.options(delay=3600).dispatch(Work())
        await measured.until(lambda: measured.values("actorjobs.worker.slots", SLOT).get("busy") == 2)
        assert measured.values("actorjobs.worker.slots.limit", QUEUE) == {"work": 2}
        await measured.until(lambda: measured.values("actorjobs.actor.mailbox.size", QUEUE) == {"work": 0})
        depth = {"ready": 3, "scheduled": 1, "retrying": 0, "running": 2, "dead_lettered": 0}
        await measured.until(lambda: measured.values("actorjobs.queue.depth", STATE) == depth)
        await measured.until(lambda: measured.values("actorjobs.queue.oldest_age", QUEUE)["work"] > 0.3)
        latch.event.set()
        await measured.until(lambda: measured.total("actorjobs.runs") == 5)
        await measured.until(lambda: measured.values("actorjobs.queue.depth", STATE)["ready"] == 0)
        assert measured.values("actorjobs.queue.oldest_age", QUEUE) == {"work": 0.0}
        await measured.until(lambda: measured.total("actorjobs.worker.slots") == 0)


@aj.job("test:restarts", queue="work")
async def restarts(ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise aj.RestartActor("The connection is broken.")


async def test_actor_restarts_are_counted_from_zero(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    measured = Measured()

    def read_counts() -> dict[tuple[str, str], int]:
        return {
            (point.attributes[QUEUE], point.attributes["actorjobs.restart.reason"]): point.value
            for point in measured.points("actorjobs.actor.restarts")
        }

    zeros = {("work", reason.value): 0 for reason in RestartReason}
    queues = {"work": aj.Queue(1, actor=aj.Actor), "plain": 1}
    async with make_runtime(measured, jobs=[restarts], queues=queues, clock=clock):
        assert read_counts() == zeros
        await restarts.dispatch()
        await clock.advance(60)
        await measured.until(lambda: read_counts()["work", "requested"] == 1)
        await restarts.dispatch()
        await clock.advance(60)
    assert read_counts() == zeros | {("work", "requested"): 2}


@pytest.mark.slow
async def test_age_is_reported_by_reason_for_waiting(make_runtime: MakeRuntime, every_url: str) -> None:
    make_runtime = partial(make_runtime, store=every_url)
    measured = Measured()

    def reasons() -> set[tuple[str, str]]:
        ages = measured.values("actorjobs.queue.oldest_age", QUEUE, "actorjobs.wait.reason")
        return {series for series, age in ages.items() if age}

    async with make_runtime(measured, meter_provider=None, queues={"work": 2, "other": 1}).client() as client:
        await client.limits.pause("tenant=unpaid")
        await client.limits.set("tenant=trial", concurrency=1)
        await latched.options(tenant="unpaid").dispatch(Work())
        await client.dispatch_many([latched.options(tenant="trial").envelope(Work(n=n)) for n in range(2)])
        await latched.options(queue="other").dispatch(Work())
        await blocking.dispatch(Work())
    async with make_runtime(measured, jobs=[latched], context=Latch, grace=0) as runtime:
        expected = {("work", "paused"), ("work", "limited"), ("work", "unknown_job"), ("other", "no_worker")}
        await measured.until(lambda: reasons() == expected)
        await runtime.dispatch_many([latched.envelope(Work(n=n)) for n in range(2)])
        await measured.until(lambda: reasons() == {*expected, ("work", "queued")})


async def test_large_paused_backlog_hides_no_other_run(
    make_runtime: MakeRuntime, every_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_reasons, "MAX_GROUPS", 1)
    async with make_runtime(Measured(), store=every_url).client() as client:
        await client.limits.pause(f"job={blocking.name}")
        await client.limits.pause("tenant=unpaid")
        for job, tenant in ((blocking, "a"), (blocking, "b"), (latched, "unpaid"), (latched, "a")):
            await job.options(tenant=tenant).dispatch(Work())
        assert set(await client.store.runs.oldest_ages(["work"])) == {("work", "paused"), ("work", "no_worker")}


@pytest.mark.slow
async def test_depth_is_reported_without_ages_if_their_query_fails(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("The query failed.")

    monkeypatch.setattr(wait_reasons, "_fetch_groups", fail)
    measured = Measured()
    async with make_runtime(measured, context=Latch, grace=0) as runtime:
        await runtime.dispatch_many([latched.envelope(Work(n=n)) for n in range(3)])
        await measured.until(lambda: measured.values("actorjobs.queue.depth", STATE).get("ready") == 1)
        assert not measured.points("actorjobs.queue.oldest_age")


@pytest.mark.slow
async def test_one_worker_reports_the_backlog_and_another_takes_over(make_runtime: MakeRuntime) -> None:
    """Each runtime has its own provider, as separate processes would."""
    first = Measured()
    second = Measured()
    third = Measured()

    def reporters() -> list[bool]:
        return [bool(measured.points("actorjobs.queue.depth")) for measured in (first, second, third)]

    worker_a, worker_b, worker_c = (make_runtime(measured) for measured in (first, second, third))
    async with worker_b, worker_c:
        async with worker_a:
            await second.until(lambda: reporters() == [False, True, False])
            await asyncio.sleep(1.0)
            assert reporters() == [False, True, False]
            await worker_b.close()
            await third.until(lambda: reporters() == [False, False, True])
        assert reporters() == [False, False, True]


@pytest.mark.slow
async def test_worker_without_metrics_is_not_the_reporter(make_runtime: MakeRuntime) -> None:
    measured = Measured()
    async with make_runtime(measured, meter_provider=None) as silent, make_runtime(measured) as reporting:
        await measured.until(lambda: bool(measured.points("actorjobs.queue.depth")))
        leases = await reporting.store.workers.list()
        assert [lease.metadata is not None and lease.metadata.reports_metrics for lease in leases] == [False, True]
        assert len(leases) == 2
        assert silent.is_open


@pytest.mark.slow
async def test_older_worker_without_metadata_is_assumed_to_report(make_runtime: MakeRuntime) -> None:
    """Two workers that start together must not both report the backlog."""
    measured = Measured()
    async with make_runtime(measured, meter_provider=None).client() as runtime:
        await runtime.store.workers.register(WorkerInfo(id="starting", host="other", boot_id="other", pid=1))
        async with make_runtime(measured):
            await measured.until(lambda: measured.total("actorjobs.sweeps") > 0)
            await asyncio.sleep(0.5)
            assert measured.points("actorjobs.queue.depth") == []
            await runtime.store.workers.unregister("starting")
            await measured.until(lambda: bool(measured.points("actorjobs.queue.depth")))


@pytest.mark.slow
async def test_stale_backlog_is_not_reported(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime_metrics, "STALE_SECONDS", 1.0)
    measured = Measured()
    async with make_runtime(measured) as runtime:
        await measured.until(lambda: bool(measured.points("actorjobs.queue.depth")))

        async def hangs() -> None:
            await asyncio.sleep(3600)

        monkeypatch.setattr(runtime.store.queues, "backlog", hangs)
        await measured.until(lambda: not measured.points("actorjobs.queue.depth"))
        assert measured.points("actorjobs.worker.slots.limit")  # Local gauges are still reported.


@pytest.mark.slow
async def test_slow_backlog_query_runs_less_often(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    async def skip_write(_record: BacklogRecorder) -> float:
        return 3600.0

    monkeypatch.setattr(BacklogRecorder, "write", skip_write)  # The recorder also queries the backlog once a minute.
    measured = Measured()
    async with make_runtime(measured) as runtime:
        await measured.until(lambda: bool(measured.points("actorjobs.queue.depth")))
        backlog = await runtime.store.queues.backlog()
        start_times: list[float] = []

        async def slow_count() -> Backlog:
            start_times.append(time.monotonic())
            await asyncio.sleep(0.1)
            return backlog  # The backoff would multiply the time of a real query on a busy machine.

        monkeypatch.setattr(runtime.store.queues, "backlog", slow_count)
        await measured.until(lambda: len(start_times) == 2)
    assert start_times[1] - start_times[0] >= 20 * 0.1


async def test_notifications_are_counted(make_runtime: MakeRuntime, rabbitmq_server: str) -> None:
    measured = Measured()
    latch = Latch()
    namespace = f"metrics-{uuid4().hex[:12]}"
    latch.event.set()
    try:
        async with make_runtime(measured, broker=rabbitmq_server, namespace=namespace, context=lambda: latch):
            await measured.until(lambda: measured.values("actorjobs.broker.connected") == {(): 1})
            await (await latched.dispatch(Work())).result(timeout=60)
            await measured.until(lambda: notifications(measured).get("received") == 1)
            assert notifications(measured) == {"published": 1, "received": 1, "dropped": 0}
            assert measured.values("actorjobs.broker.blocked") == {(): 0}
            assert measured.values("messaging.client.consumed.messages", "messaging.system") == {"rabbitmq": 1}
    finally:
        await forget(rabbitmq_server, namespace)
    assert notifications(measured)["received"] == 1  # The counter is not reset at shutdown.


async def test_published_jobs_are_counted(make_runtime: MakeRuntime, rabbitmq_server: str) -> None:
    measured = Measured()
    latch = Latch()
    namespace = f"metrics-{uuid4().hex[:12]}"
    latch.event.set()

    def outcomes() -> object:
        return measured.values("actorjobs.broker.external_jobs", "actorjobs.message.outcome")

    try:
        async with (
            make_runtime(measured, broker=rabbitmq_server, namespace=namespace, context=lambda: latch),
            aj.Producer(rabbitmq_server, namespace=namespace) as producer,
        ):
            await measured.until(lambda: measured.values("actorjobs.broker.connected") == {(): 1})
            await producer.dispatch(latched.options(idempotency_key="key").envelope(Work()))
            await measured.until(lambda: outcomes() == {"recorded": 1})
            await producer.dispatch(latched.options(idempotency_key="key").envelope(Work(n=1)))
            await measured.until(lambda: outcomes() == {"recorded": 1, "rejected": 1})
    finally:
        await forget(rabbitmq_server, namespace)


def notifications(measured: Measured) -> dict[str, float]:
    name = "actorjobs.broker.notifications"
    outcome = "actorjobs.notification.outcome"
    return {str(point.attributes[outcome]): point.value for point in measured.points(name)}


async def test_disconnected_broker_is_reported(make_runtime: MakeRuntime) -> None:
    measured = Measured()
    latch = Latch()
    latch.event.set()
    async with make_runtime(measured, broker="amqp://127.0.0.1:1/", grace=0, context=lambda: latch):
        await (await latched.dispatch(Work())).result(timeout=60)  # Runs are performed without the broker.
        await measured.until(lambda: measured.values("actorjobs.broker.connected") == {(): 0})


@pytest.mark.slow
async def test_failed_sweeps_are_counted(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.maintenance.task.FALLBACK_INTERVAL", 0)
    measured = Measured()
    attributes = ("actorjobs.sweep.name", "actorjobs.sweep.outcome")
    async with make_runtime(measured) as runtime:
        await measured.until(lambda: measured.values("actorjobs.sweeps", *attributes).get(("expiry", "done"), 0) >= 1)
        assert not any(outcome == "failed" for _, outcome in measured.values("actorjobs.sweeps", *attributes))

        async def fails(_limit: int) -> list[str]:
            raise aj.StoreUnavailable("The store is unavailable.")

        monkeypatch.setattr(runtime.store.expirations, "expire", fails)
        await measured.until(lambda: measured.values("actorjobs.sweeps", *attributes).get(("expiry", "failed"), 0) >= 1)
        names = {"expiry", "retention", "rescue", "reconcile", "poll", "lease guard", "backlog"}
        await measured.until(lambda: names <= {name for name, _ in measured.values("actorjobs.sweeps", *attributes)})
        assert set(measured.values("actorjobs.sweep.last_duration", attributes[0])) >= {"expiry", "rescue", "backlog"}


@pytest.mark.slow
async def test_blocked_loop_shows_as_lag(make_runtime: MakeRuntime) -> None:
    measured = Measured()
    async with make_runtime(measured):
        await measured.until(lambda: measured.total("actorjobs.worker.loop.lag") >= 3)
        await (await blocking.dispatch(Work())).result(timeout=60)
        await measured.until(lambda: measured.points("actorjobs.worker.loop.lag")[0].max > 1.0)


@pytest.mark.slow
async def test_client_records_no_loop_lag(make_runtime: MakeRuntime) -> None:
    client = Measured()
    worker = Measured()
    async with make_runtime(client).client(), make_runtime(worker):
        await worker.until(lambda: worker.total("actorjobs.worker.loop.lag") >= 2)
        assert not client.points("actorjobs.worker.loop.lag")


@pytest.mark.slow
async def test_recovered_component_reports_zero(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_state() -> float | None:
        return measured.values("actorjobs.worker.errors", "actorjobs.worker.component").get("heartbeat")

    health = {"heartbeat": "The store is unavailable."}
    monkeypatch.setattr(WorkerStatus, "health", property(lambda _: dict(health)))
    measured = Measured()
    async with make_runtime(measured):
        await measured.until(lambda: read_state() == 1)
        health.clear()
        await measured.until(lambda: read_state() != 1)
        assert read_state() == 0


async def test_dropped_observations_are_counted(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    async def sleeps(_observation: aj.types.Observation) -> None:
        await asyncio.sleep(60)

    monkeypatch.setattr("actorjobs._engine.observers.MAX_PENDING", 2)
    monkeypatch.setattr("actorjobs._engine.observers.CALL_TIMEOUT", 3600)
    monkeypatch.setattr("actorjobs._engine.observers.CLOSE_SECONDS", 0.05)
    measured = Measured()
    async with make_runtime(measured, observers=[sleeps]).client():
        for n in range(6):
            await latched.dispatch(Work(n=n))
        await measured.until(lambda: measured.total("actorjobs.observations.dropped") == 3)


def test_excess_series_are_merged_into_an_overflow_series() -> None:
    measured = Measured()
    meters = get_meters(measured.provider)
    assert meters is not None
    for n in range(MAX_SERIES + 500):
        meters.count(RETRIES, (f"queue-{n}", "test:work"))
    points = measured.points("actorjobs.retries")
    assert len(points) <= MAX_SERIES + 1
    assert sum(point.value for point in points) == MAX_SERIES + 500
    assert sum(point.value for point in points if point.attributes.get("otel.metric.overflow")) >= 500


def test_names_follow_the_conventions() -> None:
    for metric in METRICS:
        assert metric.name.startswith(("actorjobs.", "messaging.")), metric.name
        assert metric.name == metric.name.lower()
        assert bool(metric.bounds) == (metric.kind == "histogram"), metric.name
    assert len({metric.name for metric in METRICS}) == len(METRICS)
    assert QUEUE_DEPTH.is_global
