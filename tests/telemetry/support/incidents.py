"""The incidents in docs/production/metrics.md, with their alerts and the steps that cause them.

Each starts with a web process and two healthy workers, which have one slot each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from sqlalchemy import update

import actorjobs as aj
from actorjobs._runtime.session import PoolsFailing
from actorjobs._store.schema.tables import runs
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import until
from tests.telemetry.support.recording import AGE, Recording

MINUTES = 40
"""The duration of an incident, which exceeds every `for` clause."""
QUEUES = ("default", "reports", "exports")

BUSY = "actorjobs_worker_slots busy"
CONNECTED = "actorjobs_broker_connected"
ERRORS = "actorjobs_worker_errors"
POOLS = "actorjobs_worker_slots_limit"
DEPTH = "actorjobs_queue_depth scheduled"
HEALTHY = {POOLS: 2, CONNECTED: 3, ERRORS: 0}


class Alert(NamedTuple):
    name: str
    severity: str
    queue: str = ""


Cause = Callable[["Scene"], Awaitable[None]]


class Incident(NamedTuple):
    description: str
    alerts: tuple[Alert, ...]
    cause: Cause


INCIDENTS: list[Incident] = []


def incident(description: str, *alerts: Alert) -> Callable[[Cause], Cause]:
    def register(cause: Cause) -> Cause:
        INCIDENTS.append(Incident(description, alerts, cause))
        return cause

    return register


@aj.job("incident:work")
async def work(ctx: aj.JobContext[asyncio.Semaphore]) -> None:
    await ctx.app.acquire()


@aj.job("incident:work", version=2, upcast=lambda payload, _version: payload)
async def newer_work() -> None: ...


@aj.job("incident:unknown")
async def unknown() -> None: ...


@aj.job("incident:limited", limits=aj.Concurrency(1))
async def limited(ctx: aj.JobContext[asyncio.Semaphore]) -> None:
    await ctx.app.acquire()


class BrokenActor(aj.Actor):
    async def on_start(self) -> None:
        raise ConnectionError("The mail server is down.")


class Scene(Recording):
    """A recording with the processes and steps that the incidents share."""

    async def set_up(self) -> None:
        self.workers = [await self.start(), await self.start()]
        self.web = (await self.start(job="web", client=True, queues=dict.fromkeys(QUEUES, 1))).runtime
        # A scheduled run makes the depth positive, which shows that a worker is reporting it.
        await self.web.dispatch(work.options(delay=86400).envelope())
        await self.expect(minutes=5)

    async def expect(self, state: dict[str, int] | None = None, minutes: int = MINUTES) -> None:
        """Capture a state that is healthy except for the selectors in `state`."""
        await self.capture(minutes, {**HEALTHY, DEPTH: 1, AGE: 0, **(state or {})})

    async def expect_waiting(self, *reasons: str, **state: int) -> None:
        ages = {f"{AGE} {reason}": reasons.count(reason) for reason in reasons}
        await self.expect({AGE: len(reasons), **ages, **state})

    async def pause(self, key: str) -> None:
        await self.web.limits.pause(key)
        await until(lambda: all(key in worker.runtime.store.limits.partitions.settings for worker in self.workers))

    async def hold_tenant(self) -> None:
        await self.pause("tenant=acme")
        await self.web.dispatch(work.options(tenant="acme").envelope())

    async def cut_database(self, minutes: int = MINUTES) -> None:
        cut(*(worker.database for worker in self.workers))
        await self.capture(minutes, {f"{ERRORS} lease": 2, DEPTH: 0})


def cut(*proxies: Proxy) -> None:
    for proxy in proxies:
        proxy.refuse()
        proxy.reset()


def stuck(queue: str) -> Alert:
    return Alert("ActorjobsQueueStuck", "page", queue)


@incident("The database is unreachable", Alert("ActorjobsDatabaseUnreachable", "page"))
async def database_outage(scene: Scene) -> None:
    await scene.cut_database()


@incident("Workers exit during a database outage, and can't restart", Alert("ActorjobsDatabaseUnreachable", "page"))
async def restart_during_outage(scene: Scene) -> None:
    await scene.cut_database(minutes=5)
    scene.stretch({}, MINUTES)


@incident("All workers are dead, while another environment is healthy", Alert("ActorjobsNoWorkers", "page"))
async def dead_workers(scene: Scene) -> None:
    for worker in scene.workers:
        await worker.runtime.close()
    await scene.capture(3 * 60, {POOLS: 0})


@incident("Queues with due runs have no worker", stuck("reports"), stuck("exports"))
async def unserved_queues(scene: Scene) -> None:
    await scene.web.dispatch_many([work.options(queue=queue).envelope() for queue in ("reports", "exports")])
    await scene.expect_waiting("no_worker", "no_worker")


@incident("A queue with published jobs has no worker", stuck("reports"))
async def unserved_published_jobs(scene: Scene) -> None:
    worker = await scene.start(queues={"reports": 1})
    await worker.runtime.close()
    async with aj.Producer(scene.broker_url, namespace=scene.options["namespace"]) as producer:
        await producer.dispatch(work.options(queue="reports").envelope())
    await scene.expect({"actorjobs_queue_depth unrecorded reports": 1})


@incident("A queue has due runs, and its actors can't start", stuck("reports"))
async def broken_actors(scene: Scene) -> None:
    worker = await scene.start(queues={"reports": aj.Queue(1, actor=BrokenActor)})
    await scene.web.dispatch(work.options(queue="reports").envelope())
    await scene.expect_waiting("no_worker", **{POOLS: 4, CONNECTED: 4, ERRORS: 1})
    with suppress(PoolsFailing):
        await worker.runtime.close()


@incident("A queue is saturated, and runs have waited for 10 minutes", stuck("default"))
async def saturation(scene: Scene) -> None:
    await scene.hold_tenant()
    await scene.web.dispatch_many([work.envelope() for _ in range(3)])
    await scene.expect_waiting("queued", "paused", **{BUSY: 2})


@incident("Hung attempts fill all slots and their limit", stuck("default"))
async def hung_attempts(scene: Scene) -> None:
    await scene.web.dispatch_many([work.envelope(), limited.envelope(), limited.envelope()])
    await scene.expect_waiting("limited", **{BUSY: 2})


@incident("RabbitMQ is down, so published jobs can't arrive", Alert("ActorjobsBrokerDisconnected", "page"))
async def broker_outage(scene: Scene) -> None:
    cut(*(process.broker for process in scene.processes))
    await scene.expect({CONNECTED: 0})


@incident("One of several workers loses the database", Alert("ActorjobsComponentFailing", "ticket"))
async def one_worker_loses_the_database(scene: Scene) -> None:
    cut(scene.workers[1].database)
    await scene.capture(MINUTES, {f"{ERRORS} lease": 1, f"{ERRORS} 0": 0, DEPTH: 1})


@incident("One of several workers loses RabbitMQ", Alert("ActorjobsComponentFailing", "ticket"))
async def one_worker_loses_the_broker(scene: Scene) -> None:
    cut(scene.workers[1].broker)
    await scene.expect({CONNECTED: 2})


@incident("Runs wait for an unknown job", Alert("ActorjobsUnknownJob", "ticket", "default"))
async def unknown_job(scene: Scene) -> None:
    await scene.hold_tenant()
    newer = await scene.start(job="web", client=True, jobs=[unknown])
    await newer.runtime.dispatch(unknown.envelope())
    await scene.expect_waiting("unknown_job", "paused", **{CONNECTED: 4})


@incident("Runs wait for a newer version of a job", Alert("ActorjobsUnknownJob", "ticket", "default"))
async def unknown_version(scene: Scene) -> None:
    newer = await scene.start(job="web", client=True, jobs=[newer_work])
    await newer.runtime.dispatch(newer_work.envelope())
    await scene.expect_waiting("unknown_job", **{CONNECTED: 4})


@incident("All slots are busy, but only paused runs wait", Alert("ActorjobsSlotsExhausted", "ticket", "default"))
async def pause_in_a_busy_queue(scene: Scene) -> None:
    await scene.hold_tenant()
    await scene.web.dispatch_many([work.envelope(), work.envelope()])
    await scene.expect_waiting("paused", **{BUSY: 2})


@incident("A tenant, a job, or a queue is paused, with or without a worker")
async def pauses(scene: Scene) -> None:
    await scene.hold_tenant()
    await scene.pause("job=incident:limited")
    await scene.web.dispatch(limited.options(queue="exports").envelope())
    await scene.web.dispatch(work.options(queue="reports").envelope())
    await scene.web.queues.pause("reports")
    await scene.expect_waiting("paused", "paused", "paused")


@incident("A paused queue with published jobs has no worker")
async def paused_published_jobs(scene: Scene) -> None:
    await scene.web.queues.pause("reports")
    await unserved_published_jobs(scene)


@incident("A limit delays runs")
async def working_limit(scene: Scene) -> None:
    handles = [await scene.web.dispatch(limited.envelope()) for _ in range(4)]
    # The runs must start late enough to count against the latency objective.
    backdate = update(runs).filter_by(job=limited.name).values(available_at=datetime.now(UTC) - timedelta(hours=1))
    await scene.web.store._database.write(lambda connection: connection.execute(backdate))
    for handle in handles[:2]:
        scene.gate.release()
        await handle.result()
    await scene.expect_waiting("limited", **{BUSY: 1})


@incident("The database is unreachable for a minute")
async def failover(scene: Scene) -> None:
    await scene.cut_database(minutes=1)
    for worker in scene.workers:
        worker.database.heal()
    await scene.expect()


@incident("A rolling deploy replaces every worker")
async def rolling_deploy(scene: Scene) -> None:
    for worker in scene.workers:
        await worker.runtime.close()
        await scene.capture(2, {POOLS: 1})
        await scene.start()
    await scene.expect()


@incident("The system is idle")
async def idle(scene: Scene) -> None:
    await scene.expect()
