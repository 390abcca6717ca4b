"""Finds the definitions of jobs, one by one or in a module."""

from __future__ import annotations

import copyreg
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from types import ModuleType
from typing import Any

from actorjobs._jobs.declare.classes import ClassDefinition, Job, definition_of_class
from actorjobs._jobs.declare.function import FunctionJob
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.definition import Definition, FunctionDefinition
from actorjobs.errors import InvalidOption

foreign: dict[type, Callable[[Any], Definition]] = {}
"""What returns the definition of jobs that another framework has made, such as Django's tasks, by their type."""


def definition_of(job: Any) -> Definition:
    """The definition of a function job or job class. `InvalidOption` for anything else."""
    if isinstance(job, Definition):
        return job
    if isinstance(job, FunctionJob):
        return job.definition
    if _is_job_class(job):
        return definition_of_class(job)
    if type(job) in foreign:
        return foreign[type(job)](job)
    if isinstance(job, JobRef):
        raise InvalidOption("a JobRef has no handler: register the job itself")
    hint = ": decorate it with @job(...)" if callable(job) else ""
    if type(job) in (list, tuple):
        hint = ": pass the jobs one by one, as in (*jobs)"
    raise InvalidOption(f"not a job: a value of type {type(job).__name__}{hint}")


def definitions_in(module: ModuleType) -> list[Definition]:
    """The jobs of a module in the order of their definition, without abstract classes."""
    values = [value for value in vars(module).values() if _is_concrete(value)]
    return list({id(definition): definition for definition in map(definition_of, values)}.values())


def _is_concrete(value: Any) -> bool:
    return isinstance(value, FunctionJob) or (_is_job_class(value) and "name" in vars(value))


def _is_job_class(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, Job)


def _definition_at(script: str) -> Definition:
    """The definition of the job at `module:qualname`."""
    module, _, path = script.partition(":")
    return definition_of(attrgetter(path)(import_module(module)))


def _by_import_path(definition: Definition) -> tuple[Any, ...]:
    return _definition_at, (definition.script,)


copyreg.pickle(FunctionDefinition, _by_import_path)
copyreg.pickle(ClassDefinition, _by_import_path)
