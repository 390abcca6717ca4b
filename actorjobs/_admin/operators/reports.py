"""Read the workers, secret fields and run counts of a namespace."""

from __future__ import annotations

from collections.abc import Mapping

from typing_extensions import Unpack

from actorjobs._admin.diagnostics.explain import load_workers
from actorjobs._admin.filters import Criteria, authorize_filter
from actorjobs._admin.operators.redaction import RedactorRegistry
from actorjobs._engine.services import Services
from actorjobs._model.run import RunState
from actorjobs._store.reports import WorkerInfo


class Reports:
    """The queries for operators that the public API does not offer."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._store = services.store

    async def workers(self) -> list[WorkerInfo]:
        """List all workers, marking any that have died but are not yet declared dead."""
        return await load_workers(self._store, await self._store.now())

    async def redactors(self) -> RedactorRegistry:
        """Load the secret fields of the registered jobs and of the workers' jobs."""
        redactors = RedactorRegistry(self._services.registry.jobs)
        redactors.update(await self._store.workers.list())
        return redactors

    async def count_by_state(self, **criteria: Unpack[Criteria]) -> Mapping[RunState, int]:
        """Count the matching runs in each state. In a large store, this is faster than `Runs.counts`."""
        return await self._store.runs.count_by_state(await authorize_filter(self._services.guard, criteria))
