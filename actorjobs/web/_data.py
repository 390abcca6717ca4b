"""Read the data that pages and API endpoints show."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from actorjobs._admin.diagnostics.explain import load_workers
from actorjobs._admin.runs import UNIQUE_SUFFIX_LENGTH
from actorjobs._brokers.backlog import fetch_backlog
from actorjobs._model.run import BatchInfo, Run
from actorjobs._runtime.runtime import Runtime, get_session, get_store
from actorjobs._runtime.titles import JobLabels
from actorjobs._store.records import AttemptStats, QueueInfo
from actorjobs._store.reports import Backlog, ErrorGroup, Operation, ScheduleInfo, WorkerInfo
from actorjobs._store.search.statistics import HOUR
from actorjobs.errors import (
    ActorJobsError,
    RunNotFound,
)
from actorjobs.web._auth.scope import Scope
from actorjobs.web._cache import QueryCache

MAX_BATCHES: Final = 100


def describe_missing_run(run_id: str) -> str:
    """Return the error message for a run that does not exist or is hidden from the user."""
    return f"Run {run_id[:64]!r} does not exist."


class Queries:
    """Store queries on behalf of one user. Most results are cached across requests.

    Runs are returned unredacted: pass them through a `UserRedactor` before showing them.
    """

    def __init__(self, runtime: Runtime, cache: QueryCache, scope: Scope) -> None:
        self._runtime = runtime
        self._cache = cache
        self._scope = scope

    async def now(self) -> datetime:
        """Return the store's time, or the host's time if the store is unavailable."""

        async def measure_offset() -> timedelta:
            return await get_store(self._runtime).now() - datetime.now(UTC)

        offset = timedelta()
        with suppress(ActorJobsError):
            offset = await self._cache.recent("clock", measure_offset)
        return datetime.now(UTC) + offset

    async def backlog(self) -> Backlog:
        """Return the backlog of each queue."""
        runtime = self._runtime
        load = partial(fetch_backlog, get_store(runtime), get_session(runtime).broker, runtime.declared_queues)
        return await self._cache.fresh("backlog", load)

    async def queues(self) -> Sequence[QueueInfo]:
        """Return the queues with their operator settings."""
        return await self._cache.fresh("queues", self._runtime.queues.list)

    async def schedules(self) -> Sequence[ScheduleInfo]:
        """Return the schedules in the user's scope."""
        return list(filter(self._scope.contains, await self._cache.fresh("schedules", self._runtime.schedules.list)))

    async def batches(self) -> Sequence[BatchInfo]:
        """Return the newest batches."""
        return await self._cache.fresh("batches", partial(self._runtime.batches.list, limit=MAX_BATCHES))

    async def errors(self) -> Sequence[ErrorGroup]:
        """Return the error groups in the user's scope, with unredacted messages."""
        scope = self._scope
        return await self._cache.fresh(f"errors {scope}", partial(self._runtime.errors.list, **scope.restrict()))

    async def last_day_stats(self) -> Sequence[AttemptStats]:
        """Return the last day's attempt counts by hour, queue and job."""

        async def load() -> Sequence[AttemptStats]:
            store = get_store(self._runtime)
            return await store.statistics.since(await store.now() - timedelta(days=1), HOUR)

        return await self._cache.recent("day", load)

    async def workers(self) -> Sequence[WorkerInfo]:
        """Return all workers. The result may be up to 15 seconds old."""

        async def load() -> Sequence[WorkerInfo]:
            return await load_workers(get_store(self._runtime), await get_store(self._runtime).now())

        return await self._cache.recent("workers", load)

    def job_names(self, job: str) -> Sequence[str]:
        """Return every name under which a job's runs may be stored."""
        return get_store(self._runtime).jobs.names(job)

    async def job_labels(self) -> JobLabels:
        """Return the titles and display fields of the jobs."""
        return JobLabels(self._runtime, await self.workers())

    async def run(self, run_id: str) -> Run:
        """Fetch a run by its ID, its short ID, or the last twelve characters of its ID.

        Returns:
            The run.

        Raises:
            RunNotFound: The run does not exist or is outside the user's scope. The
                two cases are deliberately indistinguishable.
        """
        runs = self._runtime.runs
        with suppress(RunNotFound):
            run = await runs.get(await runs.find(run_id) if len(run_id) >= UNIQUE_SUFFIX_LENGTH else run_id)
            if self._scope.contains(run):
                return run
        raise RunNotFound(describe_missing_run(run_id))

    async def operation(self, operation_id: int) -> Operation:
        """Fetch a bulk operation. Scoped users see only operations with their exact scope."""
        scope = self._scope
        operation = await get_store(self._runtime).operations.get(operation_id)
        if operation is None or not (scope.is_unrestricted or operation.scope == repr(scope)):
            raise RunNotFound(f"Operation {operation_id} does not exist.")
        return operation
