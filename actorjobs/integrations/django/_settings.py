"""Convert `settings.ACTORJOBS` to the arguments of the runtime."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from inspect import signature
from types import ModuleType
from typing import Any, cast

from django.conf import settings

from actorjobs._jobs.declare.discovery import find_definitions
from actorjobs._jobs.middleware import CallNext, Hooks, Middleware
from actorjobs._jobs.registry import with_submodules
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.text import did_you_mean
from actorjobs.errors import InvalidOption
from actorjobs.integrations.django._discovery import discover_modules
from actorjobs.integrations.django._tasks.options import HAS_TASKS

LISTS = frozenset({"jobs", "schedules", "middleware", "dispatch_middleware", "observers"})
"""The options that hold a list of objects."""

OBJECTS = frozenset(
    {
        "queues",
        "context",
        "defaults",
        "policy",
        "encryption",
        "tracer_provider",
        "meter_provider",
        "clock",
        "random",
        "metric_tenants",
    }
)
"""The other options for which a string can only be a dotted path."""

URLS = frozenset({"store", "broker"})
"""The options that hold a URL, or the dotted path of a function that returns one."""

INSTANCES = frozenset({"middleware", "dispatch_middleware", "observers", "policy", "clock", "random"})
"""The options for which a path may name a class to instantiate, as in `MIDDLEWARE`."""


class _NamedMiddleware:
    """Middleware that is pickled as its dotted path, which a child process imports again."""

    def __init__(self, middleware: Middleware, path: str, index: int) -> None:
        self._middleware = middleware
        self._source = path, index

    async def __call__(self, ctx: Any, call_next: CallNext) -> Any:
        return await self._middleware(ctx, call_next)

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_middleware, self._source


def _load_middleware(path: str, index: int) -> Any:
    return _resolve_list("middleware", path)[index]


def load_options() -> dict[str, Any]:
    """Return the runtime's arguments, including the jobs and queues that the apps define.

    Raises:
        InvalidOption: A setting is unknown, or a dotted path cannot be imported.
    """
    configured: Mapping[str, Any] = getattr(settings, "ACTORJOBS", {})
    valid_names = {"database", "resolve_tenant", *signature(Runtime).parameters}
    for name in configured:
        if name not in valid_names:
            raise InvalidOption(f"Unknown setting {name!r} in ACTORJOBS.{did_you_mean(name, valid_names)}")
    options = {name: _resolve(name, value) for name, value in configured.items() if name != "resolve_tenant"}
    jobs: list[Any] = options.setdefault("jobs", [])
    modules = discover_modules()
    jobs += [definition for module in modules for definition in find_definitions(module)]
    if HAS_TASKS:
        from actorjobs.integrations.django._tasks.jobs import discover_task_jobs, task_queues

        modules += [module for job in jobs if isinstance(job, ModuleType) for module in with_submodules(job)]
        jobs += discover_task_jobs(modules)
        options["queues"] = task_queues() | (options.get("queues") or {})
    return options


def load_tenant_resolver() -> Callable[[Any], Any]:
    """Return the function that resolves a request's tenant.

    Raises:
        InvalidOption: The setting is missing, or does not name a function.
    """
    resolve: object = _import("resolve_tenant", getattr(settings, "ACTORJOBS", {}).get("resolve_tenant"))
    if not callable(resolve):
        received = "no value" if resolve is None else f"a value of type {type(resolve).__name__}"
        raise InvalidOption(
            f"Expected ACTORJOBS['resolve_tenant'] to name a function for TenantMiddleware, got {received}. "
            "Set it to the dotted path of a function that takes the request and returns its tenant or None."
        )
    return resolve


def _resolve(name: str, value: Any) -> Any:
    if name in LISTS:
        return _resolve_list(name, value)
    if name == "queues" and isinstance(value, Mapping):
        return {queue: _import(name, item) for queue, item in cast("Mapping[str, Any]", value).items()}
    return _import(name, value) if name in OBJECTS or (name in URLS and _is_path(value) and "." in value) else value


def _resolve_list(name: str, value: Any) -> list[Any]:
    """Return the objects of a list in which a path may name an object or another list."""
    resolved = _import(name, value)
    members = [resolved]
    if isinstance(resolved, list | tuple):
        members = [member for item in cast("list[Any]", resolved) for member in _resolve_list(name, item)]
    if name == "middleware" and isinstance(value, str):
        validated = Hooks(middleware=members).middleware
        return [_NamedMiddleware(member, value, index) for index, member in enumerate(validated)]
    return members


def _is_path(value: object) -> bool:
    return isinstance(value, str) and all(part.isidentifier() for part in value.split("."))


def _import(name: str, value: Any) -> Any:
    """Import the object that a string names. Return any other value unchanged."""
    if not isinstance(value, str):
        return value
    if not _is_path(value) or ("." not in value and name != "jobs"):  # The string may be a secret, such as a key.
        raise InvalidOption(
            f"Expected ACTORJOBS[{name!r}] to hold an object or a dotted path, got another kind of string. "
            f"Define the object in a module, and use a path such as 'myapp.jobs.{name.upper()}'."
        )
    try:
        target = _import_path(value)
    except ImportError as error:
        raise InvalidOption(f"Cannot import {value!r} for ACTORJOBS[{name!r}]: {error}. Check the path.") from error
    return target() if name in INSTANCES and isinstance(target, type) else target


def _import_path(path: str) -> Any:
    """Import a module, or an attribute of a module."""
    parent, _, name = path.rpartition(".")
    return (
        getattr(import_module(parent), name) if parent and hasattr(import_module(parent), name) else import_module(path)
    )
