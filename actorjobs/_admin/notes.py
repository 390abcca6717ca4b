"""Warn about what a retry, a replay, or a reschedule could not ensure."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress

from actorjobs._engine.services import Services
from actorjobs._model.run import is_run_id, parse_batch_id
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
        self._batch_ids: set[str] = set()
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

    def record_batches(self, batches: Iterable[str | None]) -> None:
        """Record the `batch` of retried runs or of replays."""
        self._batch_ids.update(parse_batch_id(batch) for batch in batches if batch)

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
        notes = [*self._reused_keys, *unchecked]
        with suppress(StoreUnavailable):  # The command has already taken effect.
            notes += await self._describe_canceled_chains()
            notes += await self._describe_canceled_batches()
            notes += await self._describe_unserved_queues()
        return tuple(notes)

    async def _describe_canceled_chains(self) -> list[str]:
        if not self._link_ids:
            return []
        causes = await self._store.graph.find_remaining_causes(self._link_ids)
        commands = [f"`runs retry {run_id}`" for run_id in sorted(causes.run_ids)]
        commands += [f"`batches retry {batch_id}`" for batch_id in sorted(causes.batch_ids)]
        if not commands:
            return []
        named = _join_commands(commands)
        return [f"A chain cannot finish while another of its links is canceled or expired. To restore it, use {named}."]

    async def _describe_canceled_batches(self) -> list[str]:
        batch_ids = list(filter(is_run_id, self._batch_ids))  # A corrupt run can have any text as its batch.
        canceled_ids = await self._store.batches.list_canceled(batch_ids) if batch_ids else ()
        if not canceled_ids:
            return []
        named = _join_commands([f"`batches retry {batch_id}`" for batch_id in sorted(canceled_ids)])
        return [f"A canceled batch accepts no more runs, and doesn't dispatch `then`. To resume it, use {named}."]

    async def _describe_unserved_queues(self) -> list[str]:
        if not self._queues:
            return []
        workers = await self._store.workers.list()
        return [
            f"No active worker is consuming queue {queue!r}, so its runs will wait until you start one."
            for queue in sorted(self._queues)
            if not active_metadata(workers, queue)
        ]


def _join_commands(commands: Sequence[str]) -> str:
    named = ", ".join(commands[:_MAX_NAMED_COMMANDS])
    if len(commands) > _MAX_NAMED_COMMANDS:
        named += f", and likewise for {len(commands) - _MAX_NAMED_COMMANDS} more"
    return named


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
