"""Record the names and versions of a process's jobs at startup, and look up those of others."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from sqlalchemy import Connection, select

from actorjobs._codec import decode
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.history import find_changes
from actorjobs._jobs.versions.parameters import StoredArguments
from actorjobs._model.run import RAW_VERSION, Envelope
from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import CALLBACK_COLUMNS, IS_UNFINISHED_BATCH, batches, runs, schedules
from actorjobs._store.sql.rows import parse_envelope
from actorjobs.errors import PayloadInvalid, StoreUnavailable


class JobStore(Repository):
    """The repository behind `store.jobs`."""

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
        query = select(runs.c.job, runs.c.version).distinct()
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

    async def register(self, *, worker: bool) -> None:
        """Save this process's optional parameters. Only a worker must succeed."""
        jobs = self._context.jobs
        if find_changes(await self.transactions.read(jobs.load), jobs.definitions):
            try:
                await self._save()
            except StoreUnavailable:
                if worker:
                    raise

    @writes
    def _save(self, connection: Connection) -> None:
        jobs = self._context.jobs
        jobs.save(connection, find_changes(jobs.load(connection), jobs.definitions))
