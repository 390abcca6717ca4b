"""Build the setup message for child processes, and validate it before pools start."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from actorjobs import _codec as codec
from actorjobs._imports import import_object
from actorjobs._isolation.import_names import locate_main_script, require_import_name
from actorjobs._isolation.logs import MAX_TEXT_LENGTH, levels
from actorjobs._isolation.messages import Message
from actorjobs._isolation.middleware import dump_middleware
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.middleware import Hooks
from actorjobs._jobs.options.queue import Queue
from actorjobs._support import platform
from actorjobs._support.framework_hooks import first_imports
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.setup import current_service_name


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSetup:
    """The information that a child process needs to import the application.

    Attributes:
        jobs: The names of all jobs registered with the runtime.
        namespace: The runtime's declared namespace, or `None` in a test harness.
        modules: The modules to import before the handlers.
        handlers: The import paths of the isolated handlers.
        forked_handlers: The subset of `handlers` that may run in a forked child.
        context: The import path of the application's context factory, if any.
        middleware: The pickled middleware and dispatch middleware.
        main: The module name or path of the main script, if the child needs it.
    """

    jobs: tuple[str, ...]
    namespace: str | None
    modules: tuple[str, ...]
    handlers: tuple[str, ...]
    forked_handlers: tuple[str, ...]
    context: str | None
    middleware: str
    main: dict[str, str] | None

    def message(self, *, for_fork_server: bool = False) -> Message:
        """Build the message for a spawned child, or for the fork server.

        The server skips the handlers that require spawning, because importing them may
        make forking unsafe.
        """
        return {
            "kind": "setup",
            "argv": [codec.clip(argument, MAX_TEXT_LENGTH) for argument in sys.argv],
            "jobs": self.jobs,
            "namespace": self.namespace,
            "first_imports": self.modules,
            "handlers": self.forked_handlers if for_fork_server else self.handlers,
            "context": self.context,
            "middleware": self.middleware,
            "main": self.main,
            "levels": levels(),
            "service_name": current_service_name(),
        }


def build_child_setup(
    definitions: Iterable[Definition],
    context: Callable[..., Any] | None,
    names: tuple[str, ...],
    actors: Sequence[type[Actor]] = (),
    modules: Sequence[str] = (),
    *,
    hooks: Hooks,
    queues: Mapping[str, Queue],
    namespace: str | None,
) -> ChildSetup | None:
    """Return the setup for child processes, or `None` if no job or actor can run in one.

    Raises:
        InvalidOption: `queues` need child processes, which could not load the middleware.
    """
    isolated = [
        definition
        for definition in definitions
        if definition.isolation is not None and find_isolation_error(definition, context) is None
    ]
    if not isolated and not actors:
        return None
    try:
        pickled, main = dump_middleware(hooks)
    except InvalidOption:
        if actors or any(definition.queue in queues for definition in isolated):
            raise
        return None  # The isolated jobs are startup errors, so this worker never claims their runs.
    context_path = None if context is None else _get_context_path(context)
    needs_main = any(path.startswith("__main__:") for path in [context_path or "", *map(get_actor_path, actors)])
    needs_main = needs_main or any(_needs_main(definition, context) for definition in isolated)
    return ChildSetup(
        jobs=names,
        namespace=namespace,
        modules=(*first_imports, *modules),
        handlers=tuple(_get_job_path(definition) for definition in isolated),
        forked_handlers=tuple(_get_job_path(definition) for definition in isolated if may_fork(definition)),
        context=context_path,
        middleware=pickled,
        main=locate_main_script() if needs_main else main,
    )


def check_resource_limits(definitions: Iterable[Definition], queues: Mapping[str, Queue]) -> None:
    """Raise `InvalidOption` if the platform cannot enforce a limit in these queues."""
    processes = {f"queue {name!r}": queue.process for name, queue in queues.items()}
    processes |= {f"job {job.name!r}": job.isolation for job in definitions if job.queue in queues}
    for owner, process in processes.items():
        for limit in ("memory", "cpu", "files"):
            if process is not None and getattr(process, limit) is not None:
                platform.require_posix(f"Process({limit}=) of {owner}")


def may_fork(definition: Definition) -> bool:
    """Return whether the job is isolated and allows its children to be forked."""
    return definition.isolation is not None and definition.isolation.start_method == "auto"


def find_isolation_error(definition: Definition, context: Callable[..., Any] | None) -> str | None:
    """Return the reason that an isolated job cannot run in a child process, if any."""
    try:
        if definition.isolation is not None and _needs_main(definition, context):
            locate_main_script()
    except InvalidOption as error:
        return str(error)
    return None


def _needs_main(definition: Definition, context: Callable[..., Any] | None) -> bool:
    """Return whether a child needs the main script in order to run this job.

    Raises:
        InvalidOption: A child could not import something that the job needs.
    """
    paths = [_get_job_path(definition), "" if context is None else _get_context_path(context)]
    paths += [path for error_classes in exception_paths(definition).values() for path in error_classes or ()]
    return any(path.startswith("__main__:") for path in paths)


def exception_paths(definition: Definition) -> dict[str, list[str] | None]:
    """Return the import paths of the exception classes in a default retry policy.

    The result is empty if the job declares its own policy, which the child gets by
    importing the job.
    """
    if "retry" in definition.declared:
        return {}
    retry = definition.retry
    return {
        "on": None if retry.on is None else [_get_error_path(error_class) for error_class in _to_tuple(retry.on)],
        "never": [_get_error_path(error_class) for error_class in _to_tuple(retry.never)],
    }


def _get_job_path(definition: Definition) -> str:
    path = definition.script or ""
    with suppress(ImportError, AttributeError, ValueError):
        if get_definition(import_object(path)).name == definition.name:
            return path
    raise InvalidOption(
        f"A child process must import the job as {path}, but it was not found there. Define the job at module "
        "level, under its function's name."
    )


def get_actor_path(kind: type[Actor]) -> str:
    return require_import_name(
        kind, f"A child process cannot import the actor {kind.__qualname__}. Define the class at module level."
    )


def _get_context_path(factory: Callable[..., Any]) -> str:
    return require_import_name(
        factory,
        "context= must be importable, because child processes enter it too. Use a module-level function or "
        "class, not a lambda, local function, partial, or bound method. In a JobHarness, pass it instead of app=.",
    )


def _get_error_path(error_class: type[BaseException]) -> str:
    return require_import_name(
        error_class,
        f"The default retry= policy refers to {error_class.__qualname__}, which a child process cannot import. "
        "Define the exception class at module level.",
    )


def _to_tuple(error_classes: type[BaseException] | tuple[type[BaseException], ...]) -> tuple[type[BaseException], ...]:
    return error_classes if isinstance(error_classes, tuple) else (error_classes,)
