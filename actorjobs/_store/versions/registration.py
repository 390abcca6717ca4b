"""Record the names and versions of a process's jobs when the process starts."""

from __future__ import annotations

from collections.abc import Mapping

from sqlalchemy import Connection

from actorjobs._jobs.history import JobHistory, find_changes, map_original_keys
from actorjobs._store.context import Repository, writes
from actorjobs._store.limits.overrides import move_settings
from actorjobs.errors import StoreUnavailable


class JobStore(Repository):
    """The repository behind `store.jobs`."""

    def names(self, job: str) -> tuple[str, ...]:
        """Return every known name of a job, starting with its original name."""
        return self._context.jobs.names(job)

    async def register(self, *, worker: bool) -> Mapping[str, str] | None:
        """Save what has changed about this process's jobs.

        Returns:
            The result of `map_original_keys`, or `None` if a client could not save the
                changes, for example because its role lacks the privilege.

        Raises:
            StoreUnavailable: A worker could not save the changes.
        """
        jobs = self._context.jobs
        histories = await self.transactions.read(jobs.load)
        if find_changes(histories, jobs.definitions, worker=worker):
            try:
                histories = await self._save(worker=worker)
            except StoreUnavailable:
                if worker:
                    raise
                return None
        return map_original_keys(histories.values())

    @writes
    def _save(self, connection: Connection, *, worker: bool) -> dict[str, JobHistory]:
        jobs = self._context.jobs
        jobs.save(connection, find_changes(jobs.load(connection), jobs.definitions, worker=worker))
        histories = jobs.load(connection)
        move_settings(connection, self._context.namespace, map_original_keys(histories.values()))
        return histories
