"""Knows what people call the jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from actorjobs._store.records import WorkerInfo

if TYPE_CHECKING:
    from actorjobs._runtime.runtime import Runtime


class JobLabels:
    """The code of the application says it. Of jobs that are not in this process, the workers that know them do."""

    def __init__(self, runtime: Runtime, workers: Sequence[WorkerInfo]) -> None:
        """If the `workers` differ, the last one that started is right."""
        self._runtime = runtime
        serving = [worker.metadata for worker in workers if worker.metadata]
        self._titles = {job: title for metadata in serving for job, title in metadata.titles.items()}
        self._display_fields = {job: fields for metadata in serving for job, fields in metadata.display_fields.items()}

    def title(self, job: str) -> str | None:
        """What one run of the job is called, as in "order confirmation". None if nobody has said."""
        definition = self._runtime.find(job)
        return self._titles.get(job) if definition is None else definition.title

    def display_fields(self, job: str) -> Sequence[str]:
        """The paths of the payload's fields by which people know a run, as in "customer.email"."""
        definition = self._runtime.find(job)
        return self._display_fields.get(job, ()) if definition is None else definition.display_fields
