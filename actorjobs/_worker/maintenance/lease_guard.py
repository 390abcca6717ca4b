"""Stop local work that other workers may already have taken over."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._model.run import CancelReason
from actorjobs._worker.lease import ABANDON_AFTER_SECONDS, CANCEL_AFTER_SECONDS, Lease
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

CHECK_INTERVAL = 0.5


class LeaseGuard:
    """A watchdog that cancels handlers when the lease is overdue or revoked."""

    def __init__(self, lease: Lease, pools: Sequence[Pool], executor: Executor) -> None:
        self._lease = lease
        self._pools = pools
        self._executor = executor
        self._is_overdue = False

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(name="lease guard", interval=CHECK_INTERVAL, run=self._check)

    def declared_dead(self, owner: str) -> None:
        """Cancel the attempts that were claimed under a revoked lease."""
        logger.error("Worker %s was declared dead. Canceling its runs and continuing under a new ID.", owner)
        for attempt in list(self._executor.running.values()):
            if attempt.claim.owner == owner:
                attempt.cancel(CancelReason.LOST)

    async def _check(self) -> None:
        age = self._lease.overdue()
        was_overdue = self._is_overdue
        self._is_overdue = age >= CANCEL_AFTER_SECONDS
        if self._is_overdue and self._executor.running:
            if not was_overdue:
                logger.error("The lease has not been renewed for %.1f s. Canceling running handlers.", age)
            cancel_work(self._pools, self._executor, CancelReason.LOST)
        if age >= ABANDON_AFTER_SECONDS:
            self._lease.surrender()
            self._executor.abandon_all(CancelReason.LOST)


def cancel_work(pools: Sequence[Pool], executor: Executor, reason: CancelReason) -> None:
    """Release the runs that have not started, and cancel the running handlers."""
    for pool in pools:
        pool.release_unstarted()
    executor.cancel_all(reason)
