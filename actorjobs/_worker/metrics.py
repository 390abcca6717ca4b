"""Measures an open runtime: its runs as they happen, its pools and its broker every second.

Without an OpenTelemetry SDK nothing of this exists.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial

from actorjobs._brokers.notifier import Notifier
from actorjobs._engine.events import Subscriber
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.run import Observation, RunState
from actorjobs._store import Store
from actorjobs._store.records import Backlog
from actorjobs._tasks import Background, Periodic
from actorjobs._worker.maintenance.task import MaintenanceTask
from actorjobs._worker.worker import Worker
from actorjobs.telemetry._conventions import Destination
from actorjobs.telemetry._metrics import catalog as metrics
from actorjobs.telemetry._metrics.instruments import Meters, Reading, Values
from actorjobs.telemetry._metrics.runs import RunMetrics

POLL_INTERVAL = 1.0

BACKLOG_SECONDS = 10.0
REST_FACTOR = 20.0
"""After counting for a second it waits for 20: the counting must not slow the store down."""
STALE_SECONDS = 45.0
"""Numbers that are late by this much are no longer reported."""

Settle = Callable[[Settlement], "asyncio.Future[RunState | None]"]


class RuntimeMetrics(Subscriber):
    """The metrics of one session of a runtime."""

    def __init__(
        self,
        meters: Meters,
        *,
        store: Store,
        broker: Notifier,
        worker: Callable[[], Worker | None],
        dropped: Callable[[], int],
        destination: Destination,
        tenants: Collection[str],
    ) -> None:
        """`dropped()` is how many observations have been dropped so far."""
        self.runs = RunMetrics(meters, destination=destination, tenants=tenants)
        self._meters = meters
        self._store = store
        self._broker = broker
        self._worker = worker
        self._dropped = dropped
        self._is_timing = False
        self._counted: dict[str, int] = {}
        self._reading: Reading = {}
        self._backlog = BacklogMeter(store=store, owner=self._owner)
        self._looking = Background(name="actorjobs-metering", work=self._keep_looking)

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(name="backlog", interval=BACKLOG_SECONDS, run=self._backlog.count)

    def _owner(self) -> str | None:
        worker = self._worker()
        return None if worker is None else worker.lease.claiming_owner

    def start(self) -> None:
        self._meters.attach(self._read)
        self._looking.start()

    async def stop(self) -> None:
        await self._looking.stop()
        self._count_news()
        self._meters.detach(self._read)

    def _read(self) -> Reading:
        return self._reading

    def settling(self, settle: Settle) -> Settle:
        """The same `settle`, measured: one at a time, because those that wait together share a commit."""

        def measured(settlement: Settlement) -> asyncio.Future[RunState | None]:
            settled = settle(settlement)
            if not self._is_timing:
                self._is_timing = True
                settled.add_done_callback(partial(self._recorded, settlement.claim.queue, time.perf_counter()))
            return settled

        return measured

    def _recorded(self, queue: str, began: float, settled: asyncio.Future[RunState | None]) -> None:
        self._is_timing = False
        error = asyncio.CancelledError() if settled.cancelled() else settled.exception()
        self.runs.recorded(queue, time.perf_counter() - began, error)

    def started(self, claim: Claim) -> None:
        self.runs.started(claim)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        self.runs.settled(settlement, state)

    def changed(self, change: Observation) -> None:
        """Count the runs that ended without an attempt."""
        if change.event in ("canceled", "dead_lettered", "expired") and change.queue and change.job and change.state:
            self.runs.ended(change.queue, change.job, change.tenant, change.state)

    async def _keep_looking(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._look()
            due = loop.time() + POLL_INTERVAL
            await asyncio.sleep(POLL_INTERVAL)
            self._meters.record(metrics.LOOP_LAG, max(loop.time() - due, 0.0))

    def _look(self) -> None:
        self._count_news()
        self._reading = {**self._worker_now(), **self._broker_now(), **self._backlog.reading()}

    def _count_news(self) -> None:
        """Add what other parts have counted since the last look."""
        self._count_up(metrics.OBSERVATIONS_DROPPED, (), self._dropped())
        for duty in self._duties():
            self._count_up(metrics.SWEEPS, (duty.name, "done"), duty.calls - duty.failures)
            self._count_up(metrics.SWEEPS, (duty.name, "failed"), duty.failures)
        figures = self._broker.stats
        if figures is not None:
            for outcome, count in figures.notifications.items():
                self._count_up(metrics.BROKER_NOTIFICATIONS, (outcome,), count)

    def _count_up(self, metric: metrics.Metric, values: Values, count: int) -> None:
        key = f"{metric.name} {values}"
        self._meters.count(metric, values, count - self._counted.get(key, 0))
        self._counted[key] = count

    def _duties(self) -> Collection[Periodic]:
        worker = self._worker()
        return [] if worker is None else worker.maintenance.periodics.values()

    def _worker_now(self) -> Reading:
        worker = self._worker()
        pools = [] if worker is None else [pool.statistics() for pool in worker.pools]
        failing: dict[Values, float] = {} if worker is None else {(part,): 1.0 for part in worker.status.health}
        slots: dict[Values, float] = {(pool.queue, "busy"): pool.busy for pool in pools}
        slots |= {(pool.queue, "settling"): pool.settling for pool in pools}
        return {
            metrics.SLOTS: slots,
            metrics.SLOTS_LIMIT: {(pool.queue,): pool.concurrency for pool in pools},
            metrics.MAILBOX_SIZE: {(pool.queue,): pool.mailbox for pool in pools},
            metrics.WORKER_ERRORS: {(duty.name,): 0.0 for duty in self._duties()} | failing,
            metrics.SWEEP_DURATION: {
                (duty.name,): duty.last_seconds for duty in self._duties() if duty.last_seconds is not None
            },
        }

    def _broker_now(self) -> Reading:
        figures = self._broker.stats
        if figures is None:
            return {}
        return {
            metrics.BROKER_CONNECTED: {(): int(figures.is_connected)},
            metrics.BROKER_BLOCKED: {(): int(figures.is_blocked)},
        }


class BacklogMeter:
    """Counts the runs of each queue by state. One worker does it for all: the one that has held its lease for the
    longest."""

    def __init__(self, *, store: Store, owner: Callable[[], str | None]) -> None:
        """`owner()` is this worker's id while its lease is valid."""
        self._store = store
        self._owner = owner
        self._backlog: Backlog | None = None
        self._schedule_delay = 0.0
        self._fresh_until = self._rests_until = 0.0

    async def count(self) -> None:
        """Count, if this worker is the one to do it."""
        now = time.monotonic()
        if now < self._rests_until:
            return
        if (owner := self._owner()) is None or owner != await self._store.workers.find_metrics_leader():
            self._backlog = None
            return
        self._schedule_delay = max((await self._store.schedules.overdue()).values(), default=0.0)
        self._backlog = await self._store.queues.backlog()
        took = time.monotonic() - now
        self._rests_until = now + REST_FACTOR * took
        self._fresh_until = self._rests_until + STALE_SECONDS

    def reading(self) -> Reading:
        """The latest numbers; empty where another worker reports them."""
        backlog = self._backlog
        if backlog is None or time.monotonic() > self._fresh_until:
            return {}
        depth: dict[Values, float] = {}
        for name, queue in backlog.queues.items():
            for state in ("ready", "scheduled", "retrying", "running", "dead_lettered"):
                depth[name, state] = getattr(queue, state)
        return {
            metrics.QUEUE_DEPTH: depth,
            metrics.OLDEST_AGE: {(name,): queue.oldest_age for name, queue in backlog.queues.items()},
            metrics.SCHEDULE_OVERDUE: {(): self._schedule_delay},
        }
