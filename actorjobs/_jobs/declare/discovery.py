"""Finds the definitions of jobs, one by one or in a module."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from actorjobs._jobs.declare.classes import Job, get_class_definition
from actorjobs._jobs.declare.function import FunctionJob
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.definition import Definition, foreign, not_a_job
from actorjobs.errors import InvalidOption


def get_definition(job: Any) -> Definition:
    """The definition of a function job or job class. `InvalidOption` for anything else."""
    if isinstance(job, Definition):
        return job
    if isinstance(job, FunctionJob):
        return job.definition
    if _is_job_class(job):
        return get_class_definition(job)
    if type(job) in foreign:
        return foreign[type(job)](job)
    if isinstance(job, JobRef):
        raise InvalidOption("a JobRef has no handler: register the job itself")
    raise not_a_job(job)


def find_definitions(module: ModuleType) -> list[Definition]:
    """The jobs of a module in the order of their definition, without abstract classes."""
    values = [value for value in vars(module).values() if _is_concrete(value)]
    return list({id(definition): definition for definition in map(get_definition, values)}.values())


def _is_concrete(value: Any) -> bool:
    return isinstance(value, FunctionJob) or (_is_job_class(value) and "name" in vars(value))


def _is_job_class(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, Job)
