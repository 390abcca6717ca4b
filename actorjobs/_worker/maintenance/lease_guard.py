"""Stop local work that other workers may already have taken over."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._model.lease import Phase
from actorjobs._model.run import CancelReason
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

_CANCELING = 'Canceling running handlers, except those with on_lease_loss="continue".'


def guard_task(lease: Lease, pools: Sequence[Pool], executor: Executor) -> MaintenanceTask:
    """Return the task that acts on the phase of the lease."""
    phase = Phase.CLAIMING

    async def run() -> float:
        nonlocal phase
        is_blocked = any(
            attempt.call.blocks_takeover and not attempt.survives_lease for attempt in executor.running.values()
        )
        previous, phase = phase, lease.check(may_surrender=not is_blocked)
        if phase >= Phase.CANCELING:
            if previous < Phase.CANCELING and executor.running:
                logger.error("The lease has not been renewed for %.1f s. %s", lease.age, _CANCELING)
            cancel_work(pools, executor, CancelReason.LOST)
        if phase is Phase.SURRENDERED:
            executor.abandon_all(CancelReason.LOST)
        return lease.timing.check_interval  # Without jitter.

    return MaintenanceTask("lease guard", lease.timing.check_interval, run, virtual_interval=0)


def cancel_revoked(executor: Executor, owner: str) -> None:
    """Cancel the attempts that were claimed under a revoked lease."""
    logger.error("Worker %s was declared dead, and continues under a new ID. %s", owner, _CANCELING)
    for attempt in list(executor.running.values()):
        if attempt.claim.owner == owner:
            attempt.cancel(CancelReason.LOST)


def cancel_work(pools: Sequence[Pool], executor: Executor, reason: CancelReason) -> None:
    """Release the runs that have not started, and cancel the running handlers."""
    for pool in pools:
        pool.release_unstarted()
    executor.cancel_all(reason)
