"""Convert between the arguments of a Celery task and the parameters of its job."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import cache
from inspect import Parameter
from typing import Any, Final

from celery import Task

from actorjobs.integrations.celery._fields import decode_value

_POSITIONAL: Final = {Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD}
_ANY_CALL: Final = inspect.Signature(
    [Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kwargs", Parameter.VAR_KEYWORD)]
)
_RESERVED: Final = {"celery_app", "actorjobs"}
"""The names that a job uses, and that its parameters must not shadow."""


def get_run_method(task: Any) -> Any:
    """Return the task's `run` method without Celery's `autoretry_for` wrapper."""
    return getattr(task.run, "__wrapped__", task.run) if getattr(task, "autoretry_for", ()) else task.run


@cache
def get_job_parameters(task: Any) -> list[Parameter]:
    """Return the parameters that the job declares.

    A parameter with a reserved name, and any positional parameter after it, is
    collected by the job's `args` or `kwargs` parameter instead. The Celery task then
    applies its own default.

    The result is cached, because instrumentation later wraps the task in a way that
    looks like an application's decorator or custom `__call__`.
    """
    parameters = list(get_signature(task).parameters.values())
    kinds: dict[Any, Parameter] = {parameter.kind: parameter for parameter in parameters}
    reserved = [index for index, parameter in enumerate(parameters) if parameter.name in _RESERVED]
    positional = [
        parameter
        for index, parameter in enumerate(parameters)
        if parameter.kind in _POSITIONAL and index < min(reserved, default=index + 1)
    ]
    named = [
        parameter
        for index, parameter in enumerate(parameters)
        if parameter.kind is Parameter.KEYWORD_ONLY and index not in reserved
    ]
    var_positional = kinds.get(Parameter.VAR_POSITIONAL)
    var_keyword = kinds.get(Parameter.VAR_KEYWORD)
    if reserved:
        var_positional = var_positional or Parameter("more", Parameter.VAR_POSITIONAL)
    if reserved or _overrides(task, "__call__"):  # A custom `__call__` may add arguments.
        var_keyword = var_keyword or Parameter("others", Parameter.VAR_KEYWORD)
    return [*positional, *filter(None, (var_positional, *named, var_keyword))]


def _overrides(task: Any, method: str) -> bool:
    return getattr(task.__class__, method) is not getattr(Task, method)


def is_decorated(task: Any) -> bool:
    """Return `True` if an application decorator wraps the task's function."""
    return hasattr(get_run_method(task), "__wrapped__")


def get_signature(task: Any) -> inspect.Signature:
    """Return the signature that calls to the task must match.

    If Celery's argument check is off and a decorator or hook may change the arguments,
    the signature accepts any call.
    """
    if not task.typing and (is_decorated(task) or _overrides(task, "__call__") or _overrides(task, "before_start")):
        return _ANY_CALL
    return inspect.signature(task.run)


def restore_arguments(
    task: Any, args: tuple[Any, ...], kwargs: dict[str, Any], passed: Any = None
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Decode the arguments, and restore the producer's split into positional and keyword."""
    # Hooks and signals can see how each argument was passed. `passed` holds the number
    # of positional arguments and the names of the keyword arguments. Defaults that the
    # producer did not pass are dropped.
    args = tuple(map(decode_value, args))
    given = next((index for index, value in enumerate(args) if value is ...), len(args))
    count, names = passed or (given, ())
    count = min(count, given)  # The payload of a handwritten job may lack a parameter.
    parameters = inspect.signature(task.run).parameters
    positional_names = [name for name, parameter in parameters.items() if parameter.kind in _POSITIONAL]
    named = {name: decode_value(value) for name, value in kwargs.items()}
    for name, value in zip(positional_names[count:], args[count:], strict=False):
        if name in names or value != parameters[name].default:
            named[name] = value
    return args[:count], {name: value for name, value in named.items() if value is not ...}


def unpack_payload(task: Any, payload: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments that the task's generated job passes to `call_task`."""
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    for parameter in get_job_parameters(task):
        match parameter.kind:
            case Parameter.VAR_POSITIONAL:
                args += payload.get(parameter.name) or ()
            case Parameter.VAR_KEYWORD:
                kwargs |= payload.get(parameter.name) or {}
            case Parameter.KEYWORD_ONLY:
                kwargs[parameter.name] = payload.get(parameter.name, ...)
            case _:
                args.append(payload.get(parameter.name, ...))
    return tuple(args), kwargs
