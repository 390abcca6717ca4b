"""Look up the display titles and display fields of jobs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from actorjobs._jobs.definition import Definition
from actorjobs._store.reports import WorkerInfo


class JobLabels:
    """The labels of jobs, from local definitions or else from worker metadata."""

    def __init__(self, definitions: Mapping[str, Definition], workers: Sequence[WorkerInfo]) -> None:
        """Collect the workers' labels. On a conflict, the newest worker wins."""
        self._definitions = definitions
        all_metadata = [worker.metadata for worker in workers if worker.metadata]
        self._titles = {job: title for metadata in all_metadata for job, title in metadata.titles.items()}
        self._display_fields = {
            job: fields for metadata in all_metadata for job, fields in metadata.display_fields.items()
        }

    def title(self, job: str) -> str | None:
        """Return the job's title, such as "order confirmation", or `None`."""
        definition = self._definitions.get(job)
        return self._titles.get(job) if definition is None else definition.title

    def display_fields(self, job: str) -> Sequence[str]:
        """Return the payload paths that identify a run, such as `customer.email`."""
        definition = self._definitions.get(job)
        return self._display_fields.get(job, ()) if definition is None else definition.display_fields
