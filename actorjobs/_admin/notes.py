"""Warn about what a retry, a replay, or a reschedule could not ensure."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from actorjobs._engine.services import Services
from actorjobs._model.work_key import REUSED_KEY_WARNING
from actorjobs._store.reports import active_metadata
from actorjobs.errors import StoreUnavailable

logger = logging.getLogger("actorjobs")

_MAX_NAMED_COMMANDS = 5


class UncheckedJob(str):
    """The note that a process without a job has postponed its runs."""

    __slots__ = ()


class CommandNotes:
    """The notes about the runs that one command has changed."""

    def __init__(self, services: Services) -> None:
        self._store = services.store
        self._registry = services.registry
        self._postponed_jobs: set[str] = set()
        self._queues: set[str] = set()
        self._link_ids: list[str] = []
        self._reused_keys: list[str] = []

    def record_reused_key(self, run_id: str, original_id: str) -> None:
        """Record that an edited replay keeps the idempotency key of its original."""
        self._reused_keys.append(REUSED_KEY_WARNING % (run_id, original_id))

    def record_postponed(self, job: str) -> None:
        """Record that a run of this job is due later than before."""
        self._postponed_jobs.add(job)

    def record_queues(self, queues: Iterable[str]) -> None:
        """Record the queues of retried runs or of replays."""
        self._queues.update(queues)

    def record_links(self, run_ids: Iterable[str]) -> None:
        """Record the retried runs or the replays that may be links of chains."""
        self._link_ids.extend(run_ids)

    async def describe(self) -> tuple[str, ...]:
        """Return the notes."""
        unchecked = [
            UncheckedJob(
                f"A run of job {job!r} was postponed without checking the job's order and deadline, because this "
                "process has not registered the job. If it has either, register the job or pass --app, and "
                "reschedule the run."
            )
            for job in sorted(self._postponed_jobs)
            if job not in self._registry.jobs
        ]
        unserved = [
            f"No active worker is consuming queue {queue!r}, so its runs will wait until you start one."
            for queue in await self._find_unserved_queues()
        ]
        return (*self._reused_keys, *unchecked, *await self._describe_canceled_chains(), *unserved)

    async def _describe_canceled_chains(self) -> list[str]:
        if not self._link_ids:
            return []
        try:
            causes = await self._store.graph.find_remaining_causes(self._link_ids)
        except StoreUnavailable:  # The command has already taken effect.
            return []
        commands = [f"`runs retry {run_id}`" for run_id in sorted(causes.run_ids)]
        commands += [f"`batches retry {batch_id}`" for batch_id in sorted(causes.batch_ids)]
        if not commands:
            return []
        named = ", ".join(commands[:_MAX_NAMED_COMMANDS])
        if len(commands) > _MAX_NAMED_COMMANDS:
            named += f", and likewise for {len(commands) - _MAX_NAMED_COMMANDS} more"
        return [f"A chain cannot finish while another of its links is canceled or expired. To restore it, use {named}."]

    async def _find_unserved_queues(self) -> list[str]:
        if not self._queues:
            return []
        try:
            workers = await self._store.workers.list()
        except StoreUnavailable:  # The command has already taken effect.
            return []
        return [queue for queue in sorted(self._queues) if not active_metadata(workers, queue)]


class NoteLog:
    """The log of the notes of a runtime's Python API, which has an `UncheckedJob` once per job."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def write(self, notes: Iterable[str]) -> None:
        for note in notes:
            if note not in self._logged:
                logger.warning("%s", note)
            if isinstance(note, UncheckedJob):
                self._logged.add(note)

    def write_unchecked(self, notes: Iterable[str]) -> None:
        """Log only the `UncheckedJob` notes of a bulk operation, whose result has all of them."""
        self.write(note for note in notes if isinstance(note, UncheckedJob))
