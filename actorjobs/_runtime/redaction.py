"""Knows which fields of each job are secret."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from actorjobs._codec.redaction import Redactor, is_secret_name
from actorjobs._model.run import Run
from actorjobs._store.records import WorkerInfo
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._runtime.runtime import Runtime


class RedactorRegistry:
    """The code of the application says what is secret, and so do the workers that know the job. If they differ, because
    one is older, everything is hidden that any of them hides."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._known: dict[str, frozenset[str]] = {}

    async def refresh(self) -> RedactorRegistry:
        """Ask the workers."""
        self.update(await self._runtime.store.workers.list())
        return self

    def update(self, workers: Sequence[WorkerInfo]) -> None:
        """Note what the workers say."""
        for metadata in [worker.metadata for worker in workers if worker.metadata]:
            for job in metadata.jobs:
                self._known[job] = self._known.get(job, frozenset()).union(metadata.secret_fields.get(job, ()))

    def for_run(self, run: Run) -> Redactor:
        """What hides the secrets of this run."""
        return self.for_job(run.job, run.payload, run.result, run.constructor_args)

    def for_job(self, job: str, *contents: Any) -> Redactor:
        """What hides the secrets of these contents."""
        return Redactor(self._names(job), *contents)

    def _names(self, job: str) -> frozenset[str] | None:
        definition, names = self._runtime.find(job), self._known.get(job)
        return names if definition is None else definition.hidden_fields | (names or frozenset())

    @property
    def _jobs(self) -> set[str]:
        own = map(self._runtime.definition, self._runtime.job_names)
        return {*self._known, *(name for one in own for name in (one.name, *one.aliases))}

    @property
    def visible_jobs(self) -> list[str]:
        """The jobs whose payloads are not hidden as a whole."""
        return sorted(job for job in self._jobs if "" not in (self._names(job) or ()))

    def check_searchable(self, path: str) -> None:
        """`InvalidOption` for a path to a secret, which a search could guess."""
        hidden = {name for job in self._jobs for name in self._names(job) or ()}
        if any(part in hidden or is_secret_name(part) for part in path.split(".")):
            raise InvalidOption(f"payload.{path} is secret: it cannot be searched")


async def redact_runs(runtime: Runtime, runs: Iterable[Run]) -> list[Run]:
    """The runs without their secrets."""
    redactors = await RedactorRegistry(runtime).refresh()
    return [redactors.for_run(run).run(run) for run in runs]
