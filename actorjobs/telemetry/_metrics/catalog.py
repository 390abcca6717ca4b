"""All metrics as data. The instruments, the documentation, the dashboards and the alert rules are generated from this
list or checked against it.

Attributes have few values: queues, jobs and kinds of errors, never ids or workers. A tenant appears only if the
application names it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from actorjobs.telemetry import _conventions as names

SECONDS: Final = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""Bucket limits from the semantic conventions for messaging."""

LONG_SECONDS: Final = (
    *(0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0),
    *(10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0),
)
"""Bucket limits up to an hour, for the duration of jobs."""

SLOT_STATE: Final = "actorjobs.slot.state"
QUEUED_STATE: Final = "actorjobs.queue.state"
SWEEP_NAME: Final = "actorjobs.sweep.name"
WORKER_COMPONENT: Final = "actorjobs.worker.component"
SWEEP_OUTCOME: Final = "actorjobs.sweep.outcome"
NOTIFICATION_OUTCOME: Final = "actorjobs.notification.outcome"
OTHER: Final = "_other"
"""Stands for all tenants that the application has not named."""


class InstrumentKind(StrEnum):
    """The kind of an instrument. If several runtimes of a process report the same series, counters and sums are added;
    of gauges the largest counts."""

    COUNTER = "counter"
    HISTOGRAM = "histogram"
    SUM = "updowncounter"
    """A number that can fall and that can be added over processes."""
    GAUGE = "gauge"


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """One metric. `attributes` are all attributes that its series may have."""

    name: str
    kind: InstrumentKind
    unit: str
    description: str
    attributes: tuple[str, ...] = ()
    bounds: tuple[float, ...] = ()
    is_global: bool = False
    """One worker reports it for all. Do not add it up."""

    @property
    def prometheus_name(self) -> str:
        """The name in Prometheus. Histograms also have `_bucket`, `_sum` and `_count`."""
        name = self.name.replace(".", "_")
        unit = "_seconds" if self.unit == "s" else ""
        return f"{name}{unit}{'_total' if self.kind is InstrumentKind.COUNTER else ''}"


def label(attribute: str) -> str:
    """The label of an attribute in Prometheus."""
    return attribute.replace(".", "_")


_CLIENT = (
    names.MESSAGING_SYSTEM,
    names.MESSAGING_OPERATION_NAME,
    names.MESSAGING_DESTINATION_NAME,
    names.SERVER_ADDRESS,
    names.SERVER_PORT,
    names.ERROR_TYPE,
)
_QUEUE = (names.QUEUE_NAME,)
_JOB = (names.QUEUE_NAME, names.JOB_NAME)
_RUN = (*_JOB, names.TENANT_ID)

_defined: list[Metric] = []


def _metric(
    kind: InstrumentKind,
    name: str,
    unit: str,
    about: str,
    attributes: tuple[str, ...],
    bounds: tuple[float, ...] = (),
    is_global: bool = False,
) -> Metric:
    _defined.append(
        Metric(
            name=name,
            kind=kind,
            unit=unit,
            description=about,
            attributes=attributes,
            bounds=bounds,
            is_global=is_global,
        )
    )
    return _defined[-1]


def _counter(name: str, unit: str, about: str, *attributes: str) -> Metric:
    return _metric(InstrumentKind.COUNTER, name, unit, about, attributes)


def _sum(name: str, unit: str, about: str, *attributes: str) -> Metric:
    return _metric(InstrumentKind.SUM, name, unit, about, attributes)


def _gauge(name: str, unit: str, about: str, *attributes: str, is_global: bool = False) -> Metric:
    return _metric(InstrumentKind.GAUGE, name, unit, about, attributes, is_global=is_global)


def _histogram(name: str, about: str, *attributes: str, bounds: tuple[float, ...] = SECONDS) -> Metric:
    return _metric(InstrumentKind.HISTOGRAM, name, "s", about, attributes, bounds)


SENT = _counter(
    names.MESSAGING_CLIENT_SENT_MESSAGES, "{message}", "Dispatched runs; with `error.type`, failed dispatches", *_CLIENT
)
OPERATION_DURATION = _histogram(
    names.MESSAGING_CLIENT_OPERATION_DURATION,
    "How long it took to commit a dispatch (send) or the result of an attempt (settle)",
    *_CLIENT,
    names.MESSAGING_OPERATION_TYPE,
)
CONSUMED = _counter(names.MESSAGING_CLIENT_CONSUMED_MESSAGES, "{message}", "Attempts that started", *_CLIENT)
PROCESS_DURATION = _histogram(
    names.MESSAGING_PROCESS_DURATION, "How long attempts took, under the name of the semantic conventions", *_CLIENT
)
QUEUE_WAIT = _histogram(
    "actorjobs.queue.wait.duration", "How long due runs waited until a worker claimed them", *_RUN, bounds=LONG_SECONDS
)
ATTEMPT_DURATION = _histogram(
    "actorjobs.attempt.duration",
    "How long attempts took",
    *_RUN,
    names.ATTEMPT_OUTCOME,
    names.ERROR_TYPE,
    bounds=LONG_SECONDS,
)
RUN_DURATION = _histogram(
    "actorjobs.run.duration",
    "From the acceptance of a run to its end, with delays and retries",
    *_RUN,
    names.RUN_STATE,
    bounds=LONG_SECONDS,
)
RUNS = _counter("actorjobs.runs", "{run}", "Finished runs, by their last state", *_RUN, names.RUN_STATE)
RETRIES = _counter("actorjobs.retries", "{run}", "Failed attempts with a retry", *_JOB)
DEAD_LETTERS = _counter("actorjobs.dead_letters", "{run}", "Runs that failed for good", *_JOB)
LEASES_LOST = _counter("actorjobs.leases.lost", "{run}", "Attempts whose worker died or lost its lease", *_JOB)
DEDUPLICATED = _counter("actorjobs.enqueue.deduplicated", "{run}", "Dispatches that returned an existing run", *_JOB)
STALE_SETTLES = _counter(
    "actorjobs.settles.stale",
    "{attempt}",
    "Results that came too late, because another worker owned the run by then",
    *_JOB,
)
QUEUE_DEPTH = _gauge(
    "actorjobs.queue.depth",
    "{run}",
    "Runs in the store: ready, scheduled, retrying, running, dead_lettered",
    *_QUEUE,
    QUEUED_STATE,
    is_global=True,
)
OLDEST_AGE = _gauge(
    "actorjobs.queue.oldest_age", "s", "How long the first waiting run has been due", *_QUEUE, is_global=True
)
SCHEDULE_OVERDUE = _gauge(
    "actorjobs.schedule.overdue", "s", "The delay of the most overdue schedule; 0 if all are on time", is_global=True
)
SLOTS = _sum(
    "actorjobs.worker.slots",
    "{slot}",
    "Slots of a pool in use: busy with a handler, or settling its result",
    *_QUEUE,
    SLOT_STATE,
)
SLOTS_LIMIT = _sum("actorjobs.worker.slots.limit", "{slot}", "The concurrency of the pool", *_QUEUE)
MAILBOX_SIZE = _sum("actorjobs.actor.mailbox.size", "{run}", "Claimed runs that wait for an actor", *_QUEUE)
LOOP_LAG = _histogram("actorjobs.worker.loop.lag", "The delay of the event loop, measured every second")
WORKER_ERRORS = _gauge(
    "actorjobs.worker.errors",
    "1",
    "1 for each part of a worker that fails (its heartbeat, a queue, a periodic function), else 0; its log says why",
    WORKER_COMPONENT,
)
SWEEPS = _counter(
    "actorjobs.sweeps",
    "{call}",
    "Calls of a worker's periodic functions (expiry, rescue and others), done or failed",
    SWEEP_NAME,
    SWEEP_OUTCOME,
)
SWEEP_DURATION = _gauge(
    "actorjobs.sweep.last_duration", "s", "How long the last call of a periodic function took", SWEEP_NAME
)
OBSERVATIONS_DROPPED = _counter(
    "actorjobs.observations.dropped", "{observation}", "Observations dropped because an observer was too slow"
)
BROKER_CONNECTED = _gauge("actorjobs.broker.connected", "1", "1 while connected to the broker")
BROKER_BLOCKED = _gauge(
    "actorjobs.broker.blocked", "1", "1 while the broker accepts nothing, because it has no memory or disk left"
)
BROKER_NOTIFICATIONS = _counter(
    "actorjobs.broker.notifications",
    "{notification}",
    "Notifications published, received, dropped without a connection, or foreign (ignored messages of others)",
    NOTIFICATION_OUTCOME,
)

METRICS: Final = tuple(_defined)
"""All metrics, in the order of the documentation."""
