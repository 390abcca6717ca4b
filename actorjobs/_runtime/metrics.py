"""Collect the metrics of an open runtime.

Runs are measured as they happen, and the pools and the broker are sampled every second.
Nothing here is instantiated without an OpenTelemetry SDK.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from actorjobs._brokers.backlog import fetch_backlog
from actorjobs._engine.events import Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.actors import RestartReason
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.run import RunState
from actorjobs._store.admin.wait_reasons import WaitReason, measure_deadlocks
from actorjobs._store.reports import Backlog
from actorjobs._store.retention import Periods
from actorjobs._tasks import Background, Periodic
from actorjobs._worker.maintenance.retention import RETENTION_INTERVAL
from actorjobs._worker.maintenance.task import MaintenanceTask
from actorjobs.telemetry._metrics import catalog as metrics
from actorjobs.telemetry._metrics.instruments import Meters, Reading, Values
from actorjobs.telemetry._metrics.runs import RunMetrics
from actorjobs.telemetry._tracing.propagation import call_in_sampled_span

if TYPE_CHECKING:
    from actorjobs._worker.worker import Worker

POLL_INTERVAL = 1.0

BACKLOG_SECONDS = 10.0
BACKOFF_FACTOR = 20.0
"""The minimum interval between backlog counts, as a multiple of the query time.

This keeps the counting from slowing down the store.
"""
WRITE_PROBE_SECONDS = 10.0
"""The interval between checks that a run can be inserted, for the database alert.

An idle worker would otherwise report no error while a lock or a full disk stops every
dispatch.
"""
STALE_SECONDS = 45.0
"""Seconds by which a backlog count may be overdue before it is no longer reported."""

Settle = Callable[[Settlement], "asyncio.Future[RunState | None]"]


class RuntimeMetrics(Subscriber):
    """The metrics of one session of a runtime."""

    def __init__(
        self,
        meters: Meters,
        services: Services,
        *,
        runs: RunMetrics,
        worker: Callable[[], Worker | None],
        dropped: Callable[[], int],
        retention: Periods,
    ) -> None:
        """Create the metrics. `dropped()` returns the total of dropped observations."""
        self.runs = runs
        self._meters = meters
        self._store = services.store
        self._broker = services.notifier
        self._worker = worker
        self._dropped = dropped
        self._is_timing = False
        self._totals: dict[str, int] = {}
        self._reading: Reading = {}
        self._backlog = BacklogMeter(services, self._owner)
        self._retention = retention
        self._retention_reading: Reading = {}
        self._sampler = Background(name="actorjobs-metrics", work=self._sample_forever)
        # Without a sample of 0, `increase()` would miss the first restart for each reason.
        for name, queue in services.registry.queues.items():
            if queue.actor is not None or queue.isolation is not None:
                for reason in RestartReason:
                    meters.count(metrics.ACTOR_RESTARTS, (name, reason.value), 0)

    @property
    def tasks(self) -> Sequence[MaintenanceTask]:
        return (
            MaintenanceTask(name="backlog", interval=BACKLOG_SECONDS, run=self._backlog.count),
            MaintenanceTask(name="overdue retention", interval=RETENTION_INTERVAL, run=self._measure_retention),
            MaintenanceTask(name="write probe", interval=WRITE_PROBE_SECONDS, run=self._store.dispatches.probe),
        )

    async def _measure_retention(self) -> float | None:
        if not self._backlog.reading():  # Only the metrics leader has a reading.
            self._retention_reading = {}
            return POLL_INTERVAL
        self._retention_reading = {
            metrics.RETENTION_OVERDUE: {(): await self._store.retention.overdue(self._retention)}
        }
        return None

    def _owner(self) -> str | None:
        worker = self._worker()
        return None if worker is None else worker.lease.claiming_owner

    def start(self) -> None:
        self._meters.attach(self._read)
        self._sampler.start()

    async def stop(self) -> None:
        await self._sampler.stop()
        self.export_counters()
        self._meters.detach(self._read)

    def _read(self) -> Reading:
        return self._reading

    def instrument_settle(self, settle: Settle) -> Settle:
        """Wrap `settle` to measure its latency.

        Only one settlement is timed at a time, because concurrent settlements share a
        commit.
        """

        def timed_settle(settlement: Settlement) -> asyncio.Future[RunState | None]:
            settled = settle(settlement)
            if not self._is_timing:
                self._is_timing = True
                settled.add_done_callback(partial(self._record_latency, settlement.claim.queue, time.perf_counter()))
            return settled

        return timed_settle

    def _record_latency(self, queue: str, started_at: float, settled: asyncio.Future[RunState | None]) -> None:
        self._is_timing = False
        error = asyncio.CancelledError() if settled.cancelled() else settled.exception()
        self.runs.record_commit(queue, time.perf_counter() - started_at, error)

    def started(self, claim: Claim, traceparent: str | None) -> None:
        call_in_sampled_span(traceparent, self.runs.record_start, claim)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        call_in_sampled_span(settlement.traceparent, self.runs.record_settlement, settlement, state)

    async def _sample_forever(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._sample()
            due = loop.time() + POLL_INTERVAL
            await asyncio.sleep(POLL_INTERVAL)
            if self._worker() is not None:  # A client can be frozen between requests, as on AWS Lambda.
                self._meters.record(metrics.LOOP_LAG, max(loop.time() - due, 0.0))

    def _sample(self) -> None:
        self.export_counters()
        self._reading = {
            **self._read_worker(),
            **self._read_broker(),
            **self._backlog.reading(),
            **self._retention_reading,
        }

    def export_counters(self) -> None:
        """Export the increase in other components' counters since the last sample."""
        self._export_counter(metrics.OBSERVATIONS_DROPPED, (), self._dropped())
        for periodic in self._periodics():
            self._export_counter(metrics.SWEEPS, (periodic.name, "done"), periodic.calls - periodic.failures)
            self._export_counter(metrics.SWEEPS, (periodic.name, "failed"), periodic.failures)
        self._export_restarts()
        stats = self._broker.stats
        if stats is not None:
            for outcome, count in stats.notifications.items():
                self._export_counter(metrics.BROKER_NOTIFICATIONS, (outcome,), count)
            for outcome, count in stats.external_jobs.items():
                self._export_counter(metrics.EXTERNAL_JOBS, (outcome,), count)

    def _export_restarts(self) -> None:
        worker = self._worker()
        if worker is None:
            return
        for pool in worker.pools:
            status = pool.actor_status
            if status is not None:
                for reason, count in status.restarts.items():
                    self._export_counter(metrics.ACTOR_RESTARTS, (pool.queue, str(reason)), count)

    def _export_counter(self, metric: metrics.Metric, values: Values, count: int) -> None:
        key = f"{metric.name} {values}"
        self._meters.count(metric, values, count - self._totals.get(key, 0))
        self._totals[key] = count

    def _periodics(self) -> Collection[Periodic]:
        worker = self._worker()
        return [] if worker is None else worker.maintenance.periodics.values()

    def _read_worker(self) -> Reading:
        worker = self._worker()
        if worker is None:
            return {}
        pools = [pool.statistics() for pool in worker.pools]
        health = {**self._broker.health, **worker.status.health}
        failing: dict[Values, float] = {(component,): 1.0 for component in health}
        # OTLP does not mark a missing series as stale, so a component that has recovered must report 0.
        components = [*self._reading.get(metrics.WORKER_ERRORS, ()), *((task.name,) for task in self._periodics())]
        slots: dict[Values, float] = {(pool.queue, "busy"): pool.busy for pool in pools}
        slots |= {(pool.queue, "settling"): pool.settling for pool in pools}
        return {
            metrics.SLOTS: slots,
            metrics.SLOTS_LIMIT: {(pool.queue,): pool.concurrency for pool in pools},
            metrics.MAILBOX_SIZE: {(pool.queue,): pool.mailbox for pool in pools},
            metrics.WORKER_ERRORS: dict.fromkeys(components, 0.0) | failing,
            metrics.SWEEP_DURATION: {
                (periodic.name,): periodic.last_seconds
                for periodic in self._periodics()
                if periodic.last_seconds is not None
            },
        }

    def _read_broker(self) -> Reading:
        stats = self._broker.stats
        if stats is None:
            return {}
        return {
            metrics.BROKER_CONNECTED: {(): int(stats.is_connected)},
            metrics.BROKER_BLOCKED: {(): int(stats.is_blocked)},
        }


class BacklogMeter:
    """A meter that counts each queue's runs by state.

    Only the worker that has held its lease the longest does the counting.
    """

    def __init__(self, services: Services, owner: Callable[[], str | None]) -> None:
        """Create the meter.

        `owner()` returns the worker's ID while its lease is valid.
        """
        self._store = services.store
        self._broker = services.notifier
        self._queues = services.registry.queue_names
        self._owner = owner
        self._backlog: Backlog | None = None
        self._ages: Mapping[tuple[str, WaitReason], float] | None = None
        self._schedule_delay = 0.0
        self._fresh_until = 0.0
        self._next_count_at = 0.0

    async def count(self) -> None:
        """Count the backlog if this worker is the metrics leader."""
        now = time.monotonic()
        if now < self._next_count_at:
            return
        owner = self._owner()
        if owner is None or owner != await self._store.workers.find_metrics_leader():
            self._backlog = None
            return
        self._schedule_delay = max((await self._store.schedules.overdue()).values(), default=0.0)
        backlog = await fetch_backlog(self._store, self._broker, self._queues)
        ages: Mapping[tuple[str, WaitReason], float] | None = None
        try:
            ages = await self._measure_ages(backlog)
        finally:  # The depth is valid even if the ages are unknown.
            self._ages = ages
            self._backlog = backlog
            next_count_at = now + BACKOFF_FACTOR * (time.monotonic() - now)
            self._fresh_until = next_count_at + STALE_SECONDS
        # After a failure, a skipped count would look like a recovery.
        self._next_count_at = next_count_at

    async def _measure_ages(self, backlog: Backlog) -> Mapping[tuple[str, WaitReason], float]:
        ages: dict[tuple[str, WaitReason], float] = {}
        waiting = [name for name, queue in backlog.queues.items() if queue.ready]
        if waiting:
            ages |= await self._store.runs.oldest_ages(waiting)
        if any(queue.running for queue in backlog.queues.values()):
            ages |= measure_deadlocks(await self._store.handler_waits.load())
        return ages

    def reading(self) -> Reading:
        """Return the latest counts, unless they are stale or reported elsewhere."""
        backlog = self._backlog
        if backlog is None or time.monotonic() > self._fresh_until:
            return {}
        depth: dict[Values, float] = {}
        ages: dict[Values, float] = {}
        for name, queue in backlog.queues.items():
            if self._ages is not None:
                for reason in WaitReason:
                    ages[name, reason.value] = self._ages.get((name, reason), 0.0)
            for state in ("ready", "scheduled", "retrying", "running", "dead_lettered"):
                depth[name, state] = getattr(queue, state)
            if self._broker.stats is not None:
                depth[name, "unrecorded"] = queue.unrecorded
        return {
            metrics.QUEUE_DEPTH: depth,
            metrics.OLDEST_AGE: ages,
            metrics.QUEUE_PAUSED: {(name,): int(queue.is_paused) for name, queue in backlog.queues.items()},
            metrics.SCHEDULE_OVERDUE: {(): self._schedule_delay},
        }
