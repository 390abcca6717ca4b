"""What each child process is told when it starts. It is checked before the pools start."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from actorjobs import _codec as codec
from actorjobs._engine.framework_hooks import first_imports
from actorjobs._isolation.import_names import find, get_import_name, main_script
from actorjobs._isolation.logs import MAX_TEXT_LENGTH, levels
from actorjobs._isolation.messages import Message
from actorjobs._jobs import Definition, get_definition
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.setup import current_service_name


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSetup:
    """How a child finds the application: the names of its handlers and of the function that makes the context, and how
    to import the main script, if that is needed. `jobs` are the names that the runtime knows."""

    jobs: tuple[str, ...]
    handlers: tuple[str, ...]
    context: str | None
    main: dict[str, str] | None

    def message(self) -> Message:
        return {
            "say": "setup",
            "argv": [codec.clip(argument, MAX_TEXT_LENGTH) for argument in sys.argv],
            "jobs": self.jobs,
            "first": first_imports,
            "handlers": self.handlers,
            "context": self.context,
            "main": self.main,
            "levels": levels(),
            "telemetry": current_service_name(),
        }


def build_child_setup(
    definitions: Iterable[Definition], context: Callable[..., Any] | None, names: tuple[str, ...]
) -> ChildSetup | None:
    """What child processes need to know. None when no job needs a child process that can perform it."""
    isolated = [one for one in definitions if one.isolation is not None and find_isolation_error(one, context) is None]
    if not isolated:
        return None
    return ChildSetup(
        jobs=names,
        handlers=tuple(_place_of_job(one) for one in isolated),
        context=None if context is None else _place_of_context(context),
        main=main_script() if any(_needs_main(one, context) for one in isolated) else None,
    )


def find_isolation_error(definition: Definition, context: Callable[..., Any] | None) -> str | None:
    """Why child processes cannot perform this job. None if they can, or if it needs none."""
    try:
        if definition.isolation is not None and _needs_main(definition, context):
            main_script()
    except InvalidOption as error:
        return str(error)
    return None


def _needs_main(definition: Definition, context: Callable[..., Any] | None) -> bool:
    """Whether something that a child needs for this job is in the main script. `InvalidOption` for what a child could
    not import."""
    places = [_place_of_job(definition), "" if context is None else _place_of_context(context)]
    places += [place for kinds in exception_paths(definition).values() for place in kinds or ()]
    return any(place.startswith("__main__:") for place in places)


def exception_paths(definition: Definition) -> dict[str, list[str] | None]:
    """The exception classes of a retry policy from the runtime's defaults. A child knows those of the job itself."""
    if "retry" in definition.declared:
        return {}
    retry = definition.retry
    return {
        "on": None if retry.on is None else [_place_of_error(kind) for kind in _classes(retry.on)],
        "never": [_place_of_error(kind) for kind in _classes(retry.never)],
    }


def _place_of_job(definition: Definition) -> str:
    place = definition.script or ""
    try:
        if get_definition(find(place)).name == definition.name:
            return place
    except (ImportError, AttributeError, ValueError):
        pass
    raise InvalidOption(
        f"a child process has to import it as {place}, and it is not found there: define it at the top of its "
        "module, under its function's own name"
    )


def _place_of_context(factory: Callable[..., Any]) -> str:
    place = get_import_name(factory)
    if place is None:
        raise InvalidOption(
            "context= is entered in child processes too, which have to import it: make it a function or class at the "
            "top of a module, no lambda, local function, partial or method of an object"
        )
    return place


def _place_of_error(kind: type[BaseException]) -> str:
    place = get_import_name(kind)
    if place is None:
        raise InvalidOption(
            f"defaults: retry= names {kind.__qualname__}, which a child process cannot import: define it at the top "
            "of a module"
        )
    return place


def _classes(kinds: type[BaseException] | tuple[type[BaseException], ...]) -> tuple[type[BaseException], ...]:
    return kinds if isinstance(kinds, tuple) else (kinds,)
