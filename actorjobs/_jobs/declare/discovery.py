"""Lookup of job definitions from job objects and modules."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from actorjobs._jobs.declare.classes import Job, get_class_definition
from actorjobs._jobs.declare.function import FunctionJob
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.definition import Definition, not_a_job_error
from actorjobs._support.framework_hooks import definition_adapters
from actorjobs.errors import InvalidOption


def get_definition(job: Any) -> Definition:
    """Return a job's definition, or raise `InvalidOption` if the value is not a job."""
    if isinstance(job, Definition):
        return job
    if isinstance(job, FunctionJob):
        return job._definition  # pyright: ignore[reportPrivateUsage]
    if _is_job_class(job):
        return get_class_definition(job)
    if type(job) in definition_adapters:
        definition: Definition = definition_adapters[type(job)](job)
        return definition
    if isinstance(job, JobRef):
        raise InvalidOption("A JobRef has no handler. Register the job itself instead.")
    raise not_a_job_error(job)


def find_definitions(module: ModuleType) -> list[Definition]:
    """Return a module's jobs in definition order, skipping abstract classes."""
    values = [value for value in vars(module).values() if _is_concrete(value)]
    return list(dict.fromkeys(map(get_definition, values)))


def _is_concrete(value: Any) -> bool:
    # `isinstance` would evaluate the lazy objects in a module, such as those of Django.
    return issubclass(type(value), FunctionJob) or (_is_job_class(value) and "name" in vars(value))


def _is_job_class(value: Any) -> bool:
    return issubclass(type(value), type) and issubclass(value, Job)
