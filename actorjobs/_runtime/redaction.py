"""Track the secret fields of each job."""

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
    """The secret fields of each job, from local definitions and worker metadata.

    The sources can disagree during a deploy, so a field is redacted if any of them
    marks it as secret.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._worker_fields: dict[str, frozenset[str]] = {}

    async def refresh(self) -> RedactorRegistry:
        """Load the workers' metadata from the store and return this registry."""
        self.update(await self._runtime.store.workers.list())
        return self

    def update(self, workers: Sequence[WorkerInfo]) -> None:
        """Add the secret fields that the workers report."""
        for metadata in [worker.metadata for worker in workers if worker.metadata]:
            for job in metadata.jobs:
                self._worker_fields[job] = self._worker_fields.get(job, frozenset()).union(
                    metadata.secret_fields.get(job, ())
                )

    def for_run(self, run: Run) -> Redactor:
        """Return a redactor for the run's secrets."""
        return self.for_job(run.job, run.payload, run.result, run.constructor_args)

    def for_job(self, job: str, *contents: Any) -> Redactor:
        """Return a redactor for the secrets in `contents`."""
        return Redactor(self._secret_fields(job), *contents)

    def _secret_fields(self, job: str) -> frozenset[str] | None:
        definition = self._runtime.find(job)
        names = self._worker_fields.get(job)
        return names if definition is None else definition.hidden_fields | (names or frozenset())

    @property
    def _jobs(self) -> set[str]:
        definitions = map(self._runtime.definition, self._runtime.job_names)
        return {
            *self._worker_fields,
            *(name for definition in definitions for name in (definition.name, *definition.aliases)),
        }

    @property
    def visible_jobs(self) -> list[str]:
        """The jobs whose payloads are not redacted entirely."""
        return sorted(job for job in self._jobs if "" not in (self._secret_fields(job) or ()))

    def check_searchable(self, path: str) -> None:
        """Reject a search on a secret field, which could be used to guess its value.

        Raises:
            InvalidOption: The path includes a secret field.
        """
        hidden = {name for job in self._jobs for name in self._secret_fields(job) or ()}
        if any(segment in hidden or is_secret_name(segment) for segment in path.split(".")):
            raise InvalidOption(f"Cannot search payload.{path} because it is a secret field.")


async def redact_runs(runtime: Runtime, runs: Iterable[Run]) -> list[Run]:
    """Return the runs with their secrets redacted."""
    redactors = await RedactorRegistry(runtime).refresh()
    return [redactors.for_run(run).run(run) for run in runs]
