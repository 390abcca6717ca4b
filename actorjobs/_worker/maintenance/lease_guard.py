"""Stop local work that other workers may already have taken over."""

from __future__ import annotations

import faulthandler
import logging
import os
import threading
import time
from collections.abc import Sequence

from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._model.run import CancelReason
from actorjobs._support.subprocesses import stop_subprocesses
from actorjobs._worker.heartbeat import EXIT_STUCK
from actorjobs._worker.lease import Lease
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

_STDERR = 2
_CANCELING = 'Canceling running handlers, except those with on_lease_loss="continue".'


class LeaseGuard:
    """A watchdog that cancels handlers when the lease is overdue or revoked."""

    def __init__(self, lease: Lease, pools: Sequence[Pool], executor: Executor) -> None:
        self._lease = lease
        self._pools = pools
        self._executor = executor
        self._is_overdue = False
        self._watchdog: threading.Thread | None = None

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(name="lease guard", interval=self._lease.timing.check_interval, run=self._check)

    def declared_dead(self, owner: str) -> None:
        """Cancel the attempts that were claimed under a revoked lease."""
        logger.error("Worker %s was declared dead, and continues under a new ID. %s", owner, _CANCELING)
        for attempt in list(self._executor.running.values()):
            if attempt.claim.owner == owner:
                attempt.cancel(CancelReason.LOST)

    def shorten_lease(self) -> bool:
        """Shorten a draining worker's lease, and return whether this call did so.

        A draining worker is likely to be killed, and a short lease lets its runs resume
        sooner. It also leaves handlers too little time to clean up, so a watchdog thread
        ends the process before another worker can take over a handler that is still
        running. Call this only in a dedicated worker process. It is thread-safe.
        """
        attempts = list(self._executor.running.values())
        if self._watchdog is not None or not attempts or any(attempt.survives_lease for attempt in attempts):
            return False
        if not self._lease.shorten():
            return False
        self._watchdog = threading.Thread(target=self._exit_if_overdue, name="actorjobs-lease-watchdog", daemon=True)
        self._watchdog.start()
        return True

    def _exit_if_overdue(self) -> None:
        timing = self._lease.timing
        while self._lease.timing == timing and (self._executor.running or not all(p.is_idle for p in self._pools)):
            age = self._lease.age
            if not any(attempt.is_executing for attempt in list(self._executor.running.values())):
                faulthandler.cancel_dump_traceback_later()
            elif age < timing.abandon_after:
                # This thread cannot run while a handler holds the GIL, but faulthandler's timer can.
                faulthandler.dump_traceback_later(timing.seconds - age, exit=True, file=_STDERR)
            else:
                logger.critical("The lease expired during shutdown while handlers were still running. Exiting.")
                stop_subprocesses(0)
                os._exit(EXIT_STUCK)
            time.sleep(timing.check_interval / 2)
        faulthandler.cancel_dump_traceback_later()

    async def _check(self) -> float:
        timing = self._lease.timing
        age = self._lease.overdue()
        was_overdue = self._is_overdue
        self._is_overdue = age >= timing.cancel_after
        if self._is_overdue and self._executor.running:
            if not was_overdue:
                logger.error("The lease has not been renewed for %.1f s. %s", age, _CANCELING)
            cancel_work(self._pools, self._executor, CancelReason.LOST)
        if age >= timing.abandon_after:
            self._lease.surrender()
            self._executor.abandon_all(CancelReason.LOST)
        return timing.check_interval


def cancel_work(pools: Sequence[Pool], executor: Executor, reason: CancelReason) -> None:
    """Release the runs that have not started, and cancel the running handlers."""
    for pool in pools:
        pool.release_unstarted()
    executor.cancel_all(reason)
