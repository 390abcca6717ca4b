"""Expire runs that did not start in time, and delete finished runs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from actorjobs._engine.services import Services
from actorjobs._model.run import RunState
from actorjobs._worker.maintenance.task import MaintenanceTask, throttle

EXPIRY_INTERVAL = 1.0
EXPIRE_LIMIT = 500
RETENTION_INTERVAL = 300.0
PURGE_LIMIT = 2000


def expiry_task(core: Services) -> MaintenanceTask:
    return MaintenanceTask(
        name="expiry", interval=EXPIRY_INTERVAL, run=partial(expire, core), on_demand=True, virtual_interval=0
    )


def retention_task(core: Services, keep: Mapping[RunState, float | None]) -> MaintenanceTask:
    """Return the task that deletes runs `keep[state]` seconds after they finish."""
    return MaintenanceTask(
        name="retention",
        interval=RETENTION_INTERVAL,
        run=partial(_purge, core, keep),
        leader_only=True,
        virtual_interval=RETENTION_INTERVAL,
    )


async def expire(core: Services) -> bool:
    """Expire overdue runs. Return `True` if there may be more."""
    expired = await core.store.retention.expire(EXPIRE_LIMIT)
    for run in expired:
        core.events.run_changed("expired", run)
    return len(expired) == EXPIRE_LIMIT


async def _purge(core: Services, keep: Mapping[RunState, float | None]) -> bool:
    began = core.clock.monotonic()
    purged = await core.store.retention.purge(keep, PURGE_LIMIT)
    if purged.has_more:
        await throttle(core.clock, began, share=1 / 8)  # leave the database to dispatches and claims
    return purged.has_more
