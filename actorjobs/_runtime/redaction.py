"""Knows which fields of each job are secret."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from actorjobs._codec.redaction import Mask, is_telling
from actorjobs._model.run import Run
from actorjobs._store.records import WorkerInfo
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._runtime.runtime import Runtime


class Masks:
    """The code of the application says what is secret, and so do the workers that know the job. If they differ, because
    one is older, everything is hidden that any of them hides."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._known: dict[str, frozenset[str]] = {}

    async def ask(self) -> Masks:
        """Ask the workers."""
        self.learn(await self._runtime.store.workers.list())
        return self

    def learn(self, workers: Sequence[WorkerInfo]) -> None:
        """Note what the workers say."""
        for serves in [worker.serves for worker in workers if worker.serves]:
            for job in serves.jobs:
                self._known[job] = self._known.get(job, frozenset()).union(serves.hidden.get(job, ()))

    def of(self, run: Run) -> Mask:
        """What hides the secrets of this run."""
        return self.of_job(run.job, run.payload, run.result, run.constructor_args)

    def of_job(self, job: str, *contents: Any) -> Mask:
        """What hides the secrets of these contents."""
        return Mask(self._names(job), *contents)

    def _names(self, job: str) -> frozenset[str] | None:
        definition, names = self._runtime.find(job), self._known.get(job)
        return names if definition is None else definition.hidden_fields | (names or frozenset())

    @property
    def _jobs(self) -> set[str]:
        own = map(self._runtime.definition, self._runtime.job_names)
        return {*self._known, *(name for one in own for name in (one.name, *one.aliases))}

    @property
    def shown_jobs(self) -> list[str]:
        """The jobs whose payloads are not hidden as a whole."""
        return sorted(job for job in self._jobs if "" not in (self._names(job) or ()))

    def check_searchable(self, path: str) -> None:
        """`InvalidOption` for a path to a secret, which a search could guess."""
        hidden = {name for job in self._jobs for name in self._names(job) or ()}
        if any(part in hidden or is_telling(part) for part in path.split(".")):
            raise InvalidOption(f"payload.{path} is secret: it cannot be searched")


async def shown(runtime: Runtime, runs: Iterable[Run]) -> list[Run]:
    """The runs without their secrets."""
    masks = await Masks(runtime).ask()
    return [masks.of(run).run(run) for run in runs]
