"""The state of a worker and the slots of a queue, as the dashboard, the CLI and `doctor` report them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from actorjobs._model.lease import LeaseTiming
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.reports import WorkerInfo, active_metadata
from actorjobs._support.text import plural


class WorkerState(StrEnum):
    """The state of a worker. The first state that applies is reported."""

    DEAD = "dead"
    UNRESPONSIVE = "unresponsive"
    """Its heartbeats have stopped, but it may still recover."""
    SHUTTING_DOWN = "shutting down"
    DEGRADED = "degraded"
    """It is active, but at least one of its queues is unavailable."""
    ACTIVE = "active"

    @property
    def is_active(self) -> bool:
        """Whether the worker claims runs."""
        return self in (WorkerState.ACTIVE, WorkerState.DEGRADED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Slots:
    """The slots of a queue on the active workers.

    Attributes:
        total: The sum of the workers' concurrency.
        unavailable: The number of slots that cannot perform runs because of an error.
    """

    total: int
    unavailable: int

    @property
    def available(self) -> int:
        return self.total - self.unavailable


def measure_silence(worker: WorkerInfo, now: datetime) -> float:
    """Return the seconds since the worker's last heartbeat."""
    return (now - (worker.last_heartbeat_at or now)).total_seconds()


def get_worker_state(worker: WorkerInfo, now: datetime) -> WorkerState:
    if worker.is_dead:
        return WorkerState.DEAD
    if measure_silence(worker, now) > LeaseTiming().claim_within:
        return WorkerState.UNRESPONSIVE
    if worker.is_draining:
        return WorkerState.SHUTTING_DOWN
    return WorkerState.DEGRADED if worker.is_degraded else WorkerState.ACTIVE


def filter_active(workers: Iterable[WorkerInfo], now: datetime) -> list[WorkerInfo]:
    """Return the workers that claim runs."""
    return [worker for worker in workers if get_worker_state(worker, now).is_active]


def summarize_workers(states: Iterable[WorkerState]) -> str:
    """Count the workers that are not dead, such as `2 active workers (1 degraded), 1 shutting down`."""
    counts = Counter(states)
    active = sum(count for state, count in counts.items() if state.is_active)
    summary = plural(active, "active worker") if active else "No active workers"
    if counts[WorkerState.DEGRADED]:
        summary += f" ({counts[WorkerState.DEGRADED]} degraded)"
    for state in (WorkerState.SHUTTING_DOWN, WorkerState.UNRESPONSIVE):
        if counts[state]:
            summary += f", {counts[state]} {state}"
    return summary


def count_slots(workers: Iterable[WorkerInfo], queue: str, now: datetime) -> Slots:
    consumers = active_metadata(filter_active(workers, now), queue)
    return Slots(
        total=sum(metadata.queues[queue] for metadata in consumers),
        unavailable=sum(_count_unavailable_slots(metadata, queue) for metadata in consumers),
    )


def _count_unavailable_slots(metadata: WorkerMetadata, queue: str) -> int:
    if queue in metadata.unavailable_queues:
        return metadata.queues[queue]
    if metadata.has_failing_actors(queue):
        return metadata.queues[queue] - metadata.actors[queue].ready
    return 0
