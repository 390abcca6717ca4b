"""Record the names and versions of a process's jobs at startup, and look up those of others."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress

from sqlalchemy import Connection, func, select

from actorjobs._codec import decode
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.history import JobHistory, find_changes, map_original_keys
from actorjobs._jobs.options.queue import Queue
from actorjobs._jobs.versions.parameters import StoredArguments
from actorjobs._model.run import RAW_VERSION, Envelope
from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import CALLBACK_COLUMNS, IS_UNFINISHED_BATCH, batches, runs, schedules
from actorjobs._store.sql.rows import parse_envelope
from actorjobs.errors import PayloadInvalid, StoreUnavailable


class JobStore(Repository):
    """The repository behind `store.jobs`."""

    def names(self, job: str) -> tuple[str, ...]:
        """Return every known name of a job, starting with its original name."""
        return self._context.jobs.names(job)

    def origin(self, job: str) -> str:
        """Return the name from which the runs with this job name derive keys."""
        return self._context.jobs.get(job).origin(job)

    async def fit_arguments(
        self, job: Definition, version: int, payload: str, constructor_args: str | None = None
    ) -> tuple[str, str | None]:
        """Apply `StoredArguments.fit`, reading the store only if an argument is unknown."""
        if version in (job.version, RAW_VERSION):
            arguments = StoredArguments(job, version, payload, constructor_args)
            if arguments.unknown:
                await self.transactions.read(lambda connection: self._context.jobs.load(connection, [job.name]))
                return arguments.fit(self._context.jobs.get(job.name).defaults)
        return payload, constructor_args

    @reads
    def find_older_result(self, connection: Connection, run_ids: Collection[str]) -> str | None:
        """Return the job of any of these runs whose result is from an older version."""
        jobs = self._context.jobs.definitions
        query = select(runs.c.job, func.coalesce(runs.c.result_version, runs.c.version)).distinct()
        rows = connection.execute(query.where(among(runs.c.id, run_ids), runs.c.result.is_not(None)))
        return min((job for job, version in rows if job in jobs and version < jobs[job].version), default=None)

    @reads
    def list_future_runs(self, connection: Connection) -> list[tuple[str, Envelope]]:
        """Return the envelopes that schedules and batches have yet to dispatch, with their sources.

        Schedules that the code declares are omitted, because a release replaces them.
        """
        context = self._context
        is_stored = schedules.c.namespace == context.namespace, ~schedules.c.is_declared
        rows = context.fetch_all(connection, select(*schedules.c["name", "envelope"]).where(*is_stored))
        lists = [(f"schedule {row['name']}", f"[{row['envelope']}]") for row in rows]
        is_unfinished = batches.c.namespace == context.namespace, IS_UNFINISHED_BATCH
        rows = context.fetch_all(connection, select(*batches.c["id", *CALLBACK_COLUMNS]).where(*is_unfinished))
        lists += [(f"batch {row['id']}", row[name]) for row in rows for name in CALLBACK_COLUMNS if row[name]]
        envelopes: list[tuple[str, Envelope]] = []
        for source, text in lists:
            with suppress(TypeError, ValueError, PayloadInvalid):  # The row is corrupt, or its key is missing.
                envelopes += [(source, parse_envelope(envelope)) for envelope in decode(text)]
        return envelopes

    async def register(self, queues: Mapping[str, Queue], *, worker: bool, save: bool) -> Mapping[str, str] | None:
        """Save what has changed about this process's jobs. Without `save`, only assume the changes.

        Returns:
            The result of `map_original_keys`, or `None` if a client could not save the
                changes, for example because its role lacks the privilege.

        Raises:
            StoreUnavailable: A worker could not save the changes.
        """
        jobs = self._context.jobs
        histories = await self.transactions.read(jobs.load)
        changes = find_changes(histories, jobs.definitions, queues, worker=worker)
        if not save:
            histories |= changes
        elif changes:
            try:
                histories = await self._save(queues, worker=worker)
            except StoreUnavailable:
                if worker:
                    raise
                return None
        return map_original_keys(histories.values())

    @writes
    def _save(self, connection: Connection, queues: Mapping[str, Queue], *, worker: bool) -> dict[str, JobHistory]:
        from actorjobs._store.limits.overrides import move_settings

        jobs = self._context.jobs
        jobs.save(connection, find_changes(jobs.load(connection), jobs.definitions, queues, worker=worker))
        histories = jobs.load(connection)
        move_settings(connection, self._context, map_original_keys(histories.values()))
        return histories
