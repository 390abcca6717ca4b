"""Stored workers with healthy, restarting and failing actors."""

from __future__ import annotations

from actorjobs._model.actors import ActorStatus
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.reports import WorkerInfo
from actorjobs._store.store import Store

HOSTILE_ERROR = "OSError: [red]<b>ada@example.org</b> \x1b[2J is unknown"
RESTARTS = {"start_failed": 12, "not_alive": 3, "requested": 4, "interrupted": 5, "crashed": 6, "recycled": 7000}

HEALTHY = WorkerMetadata(
    queues={"mail": 2}, actors={"mail": ActorStatus(name="Mailer", ready=2, restarts={}, last_error=None)}
)
RESTARTING = WorkerMetadata(
    queues={"mail": 2},
    actors={"mail": ActorStatus(name="Mailer", ready=1, restarts=RESTARTS, last_error=HOSTILE_ERROR)},
)
FAILING = WorkerMetadata(
    queues={"mail": 2},
    unavailable_queues={"mail": f"An actor failed to start: {HOSTILE_ERROR}"},
    actors={"mail": ActorStatus(name="Mailer", ready=0, restarts={"start_failed": 9}, last_error=HOSTILE_ERROR)},
)


async def register_workers(store: Store, **workers: WorkerMetadata) -> None:
    """Register a worker on another host for each keyword, which becomes its ID."""
    for name, metadata in workers.items():
        await store.workers.register(WorkerInfo(id=name, host=name, boot_id=name, pid=1, lease=300))
        await store.workers.update_metadata(name, metadata)
