"""The optional parameters that any release of a job has had."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.versions.parameters import merge_defaults


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHistory:
    """The digest of each default by "version:name", which is "" if releases disagree."""

    defaults: Mapping[str, str] = field(default_factory=dict[str, str])


def find_changes(stored: Mapping[str, JobHistory], jobs: Mapping[str, Definition]) -> dict[str, JobHistory]:
    """Return the histories that a process with these jobs has to save, by job name."""
    changes: dict[str, JobHistory] = {}
    for job in jobs.values():
        recorded = stored.get(job.name, JobHistory()).defaults
        defaults = merge_defaults(recorded, job)
        if defaults != recorded:
            changes[job.name] = JobHistory(defaults=defaults)
    return changes
