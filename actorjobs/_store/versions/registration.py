"""Record the optional parameters of a process's jobs, and look up the work of other releases."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from sqlalchemy import Connection, func, select

from actorjobs._codec import decode
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.versions.parameters import StoredArguments, merge_defaults
from actorjobs._jobs.versions.payloads import needs_upcast
from actorjobs._model.encoded import EncodedPayload
from actorjobs._model.run import RAW_VERSION, Envelope, RunState
from actorjobs._model.timing import ScheduleState
from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import (
    IS_UNFINISHED_BATCH,
    batches,
    dependencies,
    runs,
    schedules,
    steps,
)
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.batch_types import BatchCallbacks
from actorjobs._store.sql.run_rows import parse_envelope
from actorjobs._store.sql.run_types import RunId
from actorjobs._store.versions.results import LinkVersions
from actorjobs.errors import PayloadInvalid, StoreUnavailable


@dataclass(frozen=True)
class _Payload(RunId):
    """The payload of a run, and the runs that it may come from."""

    payload: str
    version: int
    replay_of: str | None
    input_from: str | None


@dataclass(frozen=True)
class _BlockedLink(LinkVersions):
    """A chain link that waits for the result of an upstream run."""

    id: str
    job: str
    version: int
    upstream_job: str
    upstream_state: str


@dataclass(frozen=True)
class _StoredSchedule(TypedRow):
    name: str
    envelope: str


_upstream = runs.alias("upstream")
_BLOCKED_LINKS = (
    _BlockedLink.select(
        runs,
        source_version=dependencies.c.source_version,
        upstream_job=_upstream.c.job,
        upstream_version=_upstream.c.version,
        upstream_state=_upstream.c.state,
        result_version=_upstream.c.result_version,
    )
    .join_from(dependencies, runs, runs.c.id == dependencies.c.dependent_id)
    .join(_upstream, _upstream.c.id == dependencies.c.depends_on_id)
)


class JobStore(Repository):
    """The repository behind `store.jobs`."""

    @staticmethod
    async def fit_arguments(
        load_defaults: Callable[[str], Awaitable[Mapping[str, str]]],
        job: Definition,
        version: int,
        payload: EncodedPayload,
        constructor_args: str | None = None,
    ) -> tuple[EncodedPayload, str | None]:
        """Apply `StoredArguments.fit`, loading the job's defaults only if an argument is unknown."""
        if version in (job.version, RAW_VERSION):
            arguments = StoredArguments(job, version, payload, constructor_args)
            if arguments.unknown:
                return arguments.fit(await load_defaults(job.name))
        return payload, constructor_args

    @reads
    def load_defaults(self, connection: Connection, names: Sequence[str]) -> Sequence[Mapping[str, str]]:
        """Return the defaults of the optional parameters in all releases of each job."""
        defaults = self._context.jobs.load_defaults(connection, set(names))
        return [defaults[name] for name in names]

    @reads
    def find_older_result(self, connection: Connection, run_ids: Collection[str]) -> str | None:
        """Return the job of any of these runs whose result is from an older version."""
        jobs = self._context.jobs.definitions
        query = select(runs.c.job, func.coalesce(runs.c.result_version, runs.c.version)).distinct()
        rows = connection.execute(query.where(among(runs.c.id, run_ids), runs.c.result.is_not(None)))
        return min((job for job, version in rows if job in jobs and version < jobs[job].version), default=None)

    @reads
    def have_merged_results(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[bool]:
        """Return whether each run's payload includes a chain's result, also through a replay.

        A run that has recorded steps or continued as new has already accepted the result.
        """
        has_steps = select(steps.c.run_id).where(steps.c.run_id == runs.c.id).exists()
        is_new = runs.c.generation == 1, ~has_steps
        merged: set[str] = set()
        current = self._context.fetch_by_id(connection, _Payload, run_ids, *is_new)
        while current:
            original_ids: dict[str, str] = {}
            for run_id, run in current.items():
                if run.input_from:
                    merged.add(run_id)
                elif run.replay_of:
                    original_ids[run_id] = run.replay_of
            originals = self._context.fetch_by_id(connection, _Payload, original_ids.values(), *is_new)
            replays = current
            current = {}
            for run_id, original_id in original_ids.items():
                replay = replays[run_id]
                original = originals.get(original_id)
                if original is not None and original.version == replay.version and original.payload == replay.payload:
                    current[run_id] = original
        return [run_id in merged for run_id in run_ids]

    @reads
    def find_mixed_links(self, connection: Connection) -> set[str]:
        """Return the IDs of the blocked chain links that would mix two versions under this code."""
        jobs = self._context.jobs.definitions
        in_namespace = runs.c.namespace == self._context.namespace
        query = _BLOCKED_LINKS.where(in_namespace, dependencies.c.input_fields.is_not(None))
        mixed: set[str] = set()
        for link in _BlockedLink.read_all(connection.execute(query).mappings()):
            returned = link.returned_version
            if link.upstream_state != RunState.SUCCEEDED and link.upstream_job in jobs:
                returned = jobs[link.upstream_job].version
            job = jobs.get(link.job)
            if not link.expects(returned) or (job is not None and needs_upcast(job, link.version)):
                mixed.add(link.id)
        return mixed

    @reads
    def list_future_runs(self, connection: Connection) -> list[tuple[str, Envelope]]:
        """Return the envelopes that schedules and batches have yet to dispatch, with their sources.

        Schedules that the code declares are omitted, because a release replaces them.
        So are schedules that have ended.
        """
        context = self._context
        is_stored = schedules.c.namespace == context.namespace, ~schedules.c.is_declared
        has_ended = schedules.c.state == ScheduleState.ENDED.value
        lists: list[tuple[str, str]] = []  # Each source, with its envelopes as a JSON array.
        rows = context.fetch_all(connection, _StoredSchedule.select(schedules).where(*is_stored, ~has_ended))
        for schedule in _StoredSchedule.read_all(rows):
            lists.append((f"schedule {schedule.name}", f"[{schedule.envelope}]"))
        is_unfinished = batches.c.namespace == context.namespace, IS_UNFINISHED_BATCH
        rows = context.fetch_all(connection, BatchCallbacks.select(batches).where(*is_unfinished))
        for batch in BatchCallbacks.read_all(rows):
            for calls in batch.calls.values():
                if calls:
                    lists.append((f"batch {batch.id}", calls))
        envelopes: list[tuple[str, Envelope]] = []
        for source, text in lists:
            with suppress(TypeError, ValueError, PayloadInvalid):  # The row is corrupt, or its key is missing.
                envelopes += [(source, parse_envelope(envelope)) for envelope in decode(text)]
        return envelopes

    async def register(self, *, worker: bool) -> None:
        """Save this process's optional parameters. Only a worker must succeed."""
        if not self._context.jobs.definitions:
            return
        if await self.transactions.read(self._find_changes):
            try:
                await self._save()
            except StoreUnavailable:
                if worker:
                    raise

    @writes
    def _save(self, connection: Connection) -> None:
        self._context.jobs.save_defaults(connection, self._find_changes(connection))

    def _find_changes(self, connection: Connection) -> dict[str, Mapping[str, str]]:
        jobs = self._context.jobs
        stored = jobs.load_defaults(connection, list(jobs.definitions))
        merged = {name: merge_defaults(stored[name], job) for name, job in jobs.definitions.items()}
        return {name: defaults for name, defaults in merged.items() if defaults != stored[name]}
