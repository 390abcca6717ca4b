"""Names the jobs whose runs wait because no living worker knows them: most often somebody has forgotten to register
one."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._store.records import active_metadata
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

CHECK_INTERVAL = 10.0
SOON_SECONDS = 1.0
MOST_LOOKED_AT = 20


class UnknownJobs:
    """Logs each job once."""

    def __init__(self, core: Services, *, pools: Sequence[Pool]) -> None:
        self._store = core.store
        self._notifier = core.notifier
        self._pools = pools
        self._known = set(core.registry.jobs)
        """Including those that were logged."""
        self._is_first = True

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(name="check for unknown jobs", interval=CHECK_INTERVAL, run=self._check)

    async def _check(self) -> float | None:
        if self._is_first:  # the store does not know yet what this worker serves, and has much to do at the start
            self._is_first = False
            return SOON_SECONDS
        for pool in self._pools:
            if not self._notifier.is_overdue(pool.queue) or pool.load.is_full:
                continue  # if it is full, much may wait here, and searching it would take long
            runs = await self._store.runs.due_with_unknown_jobs(pool.queue, self._known, MOST_LOOKED_AT)
            fleet = active_metadata(await self._store.workers.list(), pool.queue) if runs else []
            for run in runs if fleet else ():
                if run.job not in self._known and not any(metadata.has_job(run.job) for metadata in fleet):
                    self._known.add(run.job)
                    logger.warning(
                        "run %s waits in queue %s, because no worker knows its job %s: add the job to "
                        "Runtime(jobs=[...]), or start a worker that has it",
                        run.id,
                        pool.queue,
                        run.job,
                    )
        return None
