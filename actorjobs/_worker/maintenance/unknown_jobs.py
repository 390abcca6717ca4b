"""Warn about runs that are waiting because no active worker has their job.

The usual cause is a job that was not registered.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._store.reports import active_metadata
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

CHECK_INTERVAL = 10.0
INITIAL_DELAY = 1.0
MAX_RUNS_CHECKED = 20


class UnknownJobs:
    """A check that logs each unknown job once."""

    def __init__(self, services: Services, *, pools: Sequence[Pool]) -> None:
        self._store = services.store
        self._notifier = services.notifier
        self._pools = pools
        self._ignored_jobs = set(services.registry.jobs)
        """The jobs that are registered or have already been logged."""
        self._is_first_check = True
        self.task = MaintenanceTask("unknown jobs", CHECK_INTERVAL, self._check)

    async def _check(self) -> float | None:
        if self._is_first_check:  # At startup, the store is busy and does not have this worker's metadata yet.
            self._is_first_check = False
            return INITIAL_DELAY
        for pool in self._pools:
            if not self._notifier.is_overdue(pool.queue) or pool.load.is_full:
                continue  # A full pool may have a large backlog, which would be slow to search.
            runs = await self._store.runs.due_with_unknown_jobs(pool.queue, self._ignored_jobs, MAX_RUNS_CHECKED)
            workers = active_metadata(await self._store.workers.list(), pool.queue) if runs else []
            for run in runs if workers else ():
                if run.job not in self._ignored_jobs and not any(metadata.has_job(run.job) for metadata in workers):
                    self._ignored_jobs.add(run.job)
                    logger.warning(
                        "Run %s is waiting in queue %s because no active worker has registered its job %s. "
                        "Add the job to Runtime(jobs=[...]), or start a worker that has it.",
                        run.id,
                        pool.queue,
                        run.job,
                    )
        return None
