"""The names and versions that a job has had.

Code alone cannot provide them. An alias may be a former name or the name of an event,
and a release that was rolled back to has never seen the new name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.limits import field_names
from actorjobs._jobs.options.queue import Queue
from actorjobs._jobs.partitions import limit_key
from actorjobs._jobs.versions.parameters import merge_defaults


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHistory:
    """The record that all names of a job share.

    Attributes:
        names: All names of the job, starting with the original name.
        current: The job's name and version in the worker that started last.
        version: The newest version that any process has had.
        release: A number that is the same for jobs that reached `version` together, and
            greater for jobs that did so later.
        limit_names: The limits of `version` that are named after payload fields.
        renamed_limits: The original name of each limit whose field was renamed.
        origins: The original name for each name that a rename has introduced. Unlike
            `names[0]`, it stays the same if two jobs are merged.
        defaults: The digest of the default of each optional parameter that any process
            has had, by "version:name". It is "" if processes disagree.
        optional_fields: The payload's `optional_fields` by version, for processes that
            lack that definition. A worker replaces them, so they follow a rollback.
    """

    names: tuple[str, ...]
    current: tuple[str, int]
    version: int = 1
    release: int = 0
    limit_names: tuple[str, ...] = ()
    renamed_limits: Mapping[str, str] = field(default_factory=dict[str, str])
    origins: Mapping[str, str] = field(default_factory=dict[str, str])
    defaults: Mapping[str, str] = field(default_factory=dict[str, str])
    optional_fields: Mapping[str, Mapping[str, str]] = field(default_factory=dict[str, Mapping[str, str]])

    def optional_in(self, version: int) -> Mapping[str, str]:
        return self.optional_fields.get(str(version), {})

    def origin(self, name: str) -> str:
        return self.origins.get(name, name)


def initial_history(name: str) -> JobHistory:
    """Return the history of a job that has never changed."""
    return JobHistory(names=(name,), current=(name, 1))


def find_changes(
    stored: Mapping[str, JobHistory], jobs: Mapping[str, Definition], queues: Mapping[str, Queue], *, worker: bool
) -> dict[str, JobHistory]:
    """Return the histories that a process with these jobs has to save, by job name."""
    release = max((history.release for history in stored.values()), default=0) + 1
    changes: dict[str, JobHistory] = {}
    for job in dict.fromkeys(jobs.values()):
        history = _merge_names(stored, jobs, job)
        history = replace(history, defaults=merge_defaults(history.defaults, job))
        recorded = history.optional_in(job.version)
        optional = {**({} if worker else recorded), **job.payload.optional_fields}
        if optional != recorded:
            history = replace(history, optional_fields={**history.optional_fields, str(job.version): optional})
        limits = _list_limit_names(job, queues.get(job.queue))
        if job.version > history.version:
            renamed = {**history.renamed_limits, **_find_renamed_limits(history, job, limits, stored.values())}
            history = replace(history, version=job.version, release=release, renamed_limits=renamed)
        if job.version == history.version:
            history = replace(history, limit_names=tuple(name for name in limits if _has_fields(job, name)))
        if worker:
            history = replace(history, current=(job.name, job.version))
        if job.name in stored or job.limits or job.chunk or history != initial_history(job.name):
            changes |= {name: history for name in history.names if stored.get(name) != history}
    return changes


def _merge_names(stored: Mapping[str, JobHistory], jobs: Mapping[str, Definition], job: Definition) -> JobHistory:
    declared = (job.name, *job.aliases)
    known = [stored[name] for name in declared if name in stored]
    if not known:
        return JobHistory(names=declared, current=(job.name, job.version))
    names = dict.fromkeys([*(name for history in known for name in history.names), *declared])
    first = known[0].origin(known[0].names[0])
    origins = {name: stored[name].origin(name) if name in stored else first for name in names}
    return replace(
        known[0],
        # A former name may since have been given to another job.
        names=tuple(name for name in names if jobs.get(name, job).name == job.name),
        origins={name: origin for name, origin in origins.items() if name != origin},
    )


def _list_limit_names(job: Definition, queue: Queue | None) -> tuple[str, ...]:
    limits = (*job.limits, *(queue.limits if queue else ()))
    names = (limit.key for limit in limits if limit.key and limit.key == "/".join(field_names(limit.by)))
    return tuple(dict.fromkeys(names))


def _has_fields(job: Definition, limit_name: str) -> bool:
    return job.payload.fields is None or {"tenant", *job.payload.fields}.issuperset(limit_name.split("/"))


def _find_renamed_limits(
    history: JobHistory, job: Definition, limits: Collection[str], stored: Collection[JobHistory]
) -> dict[str, str]:
    """Pair the limits whose fields have disappeared with the new limits, in order."""
    fields = {"tenant", *(job.payload.fields or ())}
    removed = [name for name in history.limit_names if name not in limits and not fields.issuperset(name.split("/"))]
    added = [name for name in limits if name not in history.limit_names and _has_fields(job, name)]
    if len(removed) != len(added):
        return {}
    # A limit that other jobs already use has its own state, which this job joins.
    used = {name for other in stored for name in other.limit_names}
    originals = map_original_keys(stored)
    return {new: originals.get(old, old) for old, new in zip(removed, added, strict=True) if new not in used}


def map_original_keys(histories: Collection[JobHistory]) -> dict[str, str]:
    """Map each limit name and `job=` key that a release has changed to its original."""
    originals: dict[str, str] = {}
    for history in histories:
        original, *others = history.names
        originals |= history.renamed_limits
        originals |= {limit_key("job", name): limit_key("job", original) for name in others}
    return {name: original for name, original in originals.items() if name != original}
