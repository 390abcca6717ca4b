"""The jobs and queues that a runtime knows."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import ModuleType
from typing import Any

from actorjobs._jobs.declare.discovery import find_definitions, get_definition
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.defaults import JobDefaults
from actorjobs._jobs.options.limits import field_names
from actorjobs._jobs.options.queue import Queue
from actorjobs._jobs.options.spec import check_queue_name
from actorjobs._jobs.partitions import Partitions
from actorjobs._model.run import Envelope
from actorjobs._support.text import did_you_mean
from actorjobs.errors import DuplicateJob, InvalidOption, RegistrationClosed, UnknownJob, UnknownQueue


class _Jobs(dict[str, Definition]):
    """The error for an unknown job suggests the nearest one."""

    def __missing__(self, job: str) -> Definition:
        raise UnknownJob(f"no job {job!r} is registered{did_you_mean(job, self)}")


class Registry:
    """Jobs by name and alias, and the queues that serve them. No job can be added while the pools run."""

    def __init__(self, queues: Mapping[str, int | Queue], defaults: JobDefaults | None = None) -> None:
        self.defaults = defaults
        self.jobs: dict[str, Definition] = _Jobs()
        """By name and alias. `jobs[name]` raises `UnknownJob`."""
        self._declared = {name: _queue(name, value) for name, value in queues.items()}
        self.queue_names: Mapping[str, None] = dict.fromkeys(self._declared)
        """The declared queues and those of registered jobs."""
        self.partitions = Partitions(self.jobs, self.queues)
        self._is_closed = False

    def add(self, jobs: Iterable[Any]) -> None:
        """Add jobs, or all jobs of modules and packages. `DuplicateJob`, `RegistrationClosed`, `InvalidOption`."""
        if self._is_closed:
            raise RegistrationClosed("jobs are registered before the pools start: pass them as jobs= to Runtime(...)")
        for job in jobs:
            for definition in _definitions(job):
                self._add(definition if self.defaults is None else definition.with_defaults(self.defaults))
        self.partitions = Partitions(self.jobs, self.queues)

    def _add(self, definition: Definition) -> None:
        for name in (definition.name, *definition.aliases):
            known = self.jobs.get(name)
            if known is not None and known.script != definition.script:
                raise DuplicateJob(
                    f"two jobs are called {name!r}: {known.script} and {definition.script}; rename one of them"
                )
            self.jobs[name] = definition
        self.queue_names = dict.fromkeys([*(known.queue for known in self.jobs.values()), *self._declared])

    @property
    def reads_payloads(self) -> bool:
        """Whether `complete` may depend on the payload of an envelope."""
        return self.partitions.has_any

    def complete(self, envelope: Envelope) -> Envelope:
        """Apply the runtime's defaults to an envelope and assign its partition."""
        if self.defaults is not None:
            envelope = self.defaults.complete(envelope)
        return self.partitions.assign(envelope) if self.partitions.has_any or envelope.partition_key else envelope

    def check_plaintext_fields(self) -> None:
        """`InvalidOption` if a job would store a field as plain text without saying so, or a secret: the store has the
        key of each limit as plain text, or as a digest if the field is secret."""
        queues = self.queues
        for job in self.definitions:
            queue, hidden = queues[job.queue], job.hidden_fields
            counted = {*field_names(queue.fair_by)}.union(*(limit.fields for limit in (*job.limits, *queue.limits)))
            counted &= {*(job.payload.fields or counted)} - {"tenant"}
            counted -= hidden.intersection(name for limit in job.limits for name in limit.fields)
            if job.encrypt and (plain := counted - {*job.plaintext_fields}):
                raise InvalidOption(
                    f"job {job.name!r}: a limit or fair_by counts by {min(plain)!r}, so that cannot be encrypted: "
                    f"say plaintext_fields={sorted({*job.plaintext_fields, *plain})}"
                )
            if secret := hidden.intersection(name for path in job.plaintext_fields for name in path.split(".")):
                raise InvalidOption(f"job {job.name!r}: {min(secret)!r} is secret: take it out of plaintext_fields=")

    def close(self) -> None:
        self._is_closed = True

    def reopen(self) -> None:
        self._is_closed = False

    @property
    def names(self) -> tuple[str, ...]:
        """All names and aliases, sorted."""
        return tuple(sorted(self.jobs))

    @property
    def versions(self) -> dict[str, int]:
        """The newest payload version of each job that this code understands, by name and alias."""
        return {name: definition.version for name, definition in self.jobs.items()}

    @property
    def definitions(self) -> tuple[Definition, ...]:
        """All jobs, each once."""
        return tuple({id(known): known for known in self.jobs.values()}.values())

    def decoder(self, job: str) -> Callable[[Any], Any]:
        """Makes the typed result of a run from its JSON value; of an unknown job, it returns plain JSON."""
        definition = self.jobs.get(job)
        return (lambda value: value) if definition is None else definition.decode_result

    @property
    def queues(self) -> dict[str, Queue]:
        """The queues to serve. Those of registered jobs have a concurrency of 10 unless declared otherwise."""
        return {name: Queue() for name in self.queue_names} | self._declared

    def served(self, only: Mapping[str, int | None] | None) -> dict[str, Queue]:
        """The queues to start pools for: all, or `only` these, each with another concurrency if given."""
        known = self.queues
        if only is None:
            return known
        for name in only:
            self.check_queue(name)
        return {
            name: known[name] if concurrency is None else replace(known[name], concurrency=concurrency)
            for name, concurrency in only.items()
        }

    def check_queue(self, queue: str) -> None:
        """`UnknownQueue` unless the queue was declared."""
        if queue not in self.queue_names:
            raise UnknownQueue(
                f"there is no queue {queue!r}{did_you_mean(queue, self.queues)}; "
                "declare it with queues={...} on the runtime"
            )


def _queue(name: str, value: int | Queue) -> Queue:
    check_queue_name(name)
    return value if isinstance(value, Queue) else Queue(concurrency=value)


def _definitions(job: Any) -> Iterable[Definition]:
    if isinstance(job, str):
        return _of_module(_imported(job))
    if isinstance(job, ModuleType):
        return _of_module(job)
    return [get_definition(job)]


def _imported(path: str) -> ModuleType:
    try:
        return importlib.import_module(path)
    except ModuleNotFoundError as error:
        if error.name is not None and (path == error.name or path.startswith(error.name + ".")):
            raise InvalidOption(f"there is no module {path!r} to take jobs from") from None
        raise


def _of_module(module: ModuleType) -> Iterable[Definition]:
    """All jobs at the top level of the module, or of the modules of the package."""
    return {id(found): found for each in with_submodules(module) for found in find_definitions(each)}.values()


def with_submodules(module: ModuleType) -> list[ModuleType]:
    """The module, and all that are in it if it is a package."""
    found = pkgutil.walk_packages(getattr(module, "__path__", ()), module.__name__ + ".")
    return [module, *(importlib.import_module(info.name) for info in found)]
