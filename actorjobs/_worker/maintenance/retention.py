"""Expire runs that did not start in time, and delete finished runs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from actorjobs._engine.services import Services
from actorjobs._model.run import RunState
from actorjobs._worker.maintenance.task import MaintenanceTask, throttle

EXPIRY_INTERVAL = 1.0
EXPIRE_LIMIT = 500
RETENTION_INTERVAL = 60.0
VIRTUAL_RETENTION_INTERVAL = 300.0
PURGE_LIMIT = 2000
ONE_WRITER_PURGE_LIMIT = 500
"""The limit for a database on which a purge blocks all other writes."""


def expiry_task(services: Services) -> MaintenanceTask:
    return MaintenanceTask("expiry", EXPIRY_INTERVAL, partial(expire, services), on_demand=True, virtual_interval=0)


def retention_task(services: Services, retention: Mapping[RunState, float | None]) -> MaintenanceTask:
    """Return the task that deletes finished runs after `retention[state]` seconds."""
    return MaintenanceTask(
        "retention",
        RETENTION_INTERVAL,
        partial(_purge, services, retention),
        leader_only=True,
        virtual_interval=VIRTUAL_RETENTION_INTERVAL,
        is_failing=lambda: services.store.retention.is_failing,
    )


async def expire(services: Services) -> bool:
    """Expire overdue runs. Return `True` if there may be more."""
    expired = await services.store.expirations.expire(EXPIRE_LIMIT)
    for run in expired:
        services.events.run_changed("expired", run)
    return len(expired) == EXPIRE_LIMIT


async def _purge(services: Services, retention: Mapping[RunState, float | None]) -> bool:
    started_at = services.clock.monotonic()
    limit = ONE_WRITER_PURGE_LIMIT if services.store.has_one_writer else PURGE_LIMIT
    purged = await services.store.retention.purge(retention, limit)
    # On a server, a purge blocks no other transaction, and pausing it would save no work.
    if purged.has_more and services.store.has_one_writer:
        await throttle(services.clock, started_at, share=1 / 2)
    return purged.has_more
