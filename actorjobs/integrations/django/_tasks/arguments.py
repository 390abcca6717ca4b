"""Map a task's `args` and `kwargs` to the names that `unique` and `limits` use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import cache, partial
from inspect import Parameter, signature
from operator import methodcaller
from typing import Any

from actorjobs._codec.secret_names import is_secret_name
from actorjobs._jobs.options.limits import By, Limit, Rate, field_names, selector_name
from actorjobs._jobs.options.spec import JobOptions
from actorjobs._jobs.options.unique import Unique, as_job_rule
from actorjobs._jobs.payloads import digest_defaults
from actorjobs._support.validation import set_fields
from actorjobs.errors import InvalidOption, PayloadInvalid

Function = Callable[..., Any]
Selector = Callable[[Mapping[str, Any]], object]


def check_names(function: Function, option: str, names: Iterable[str]) -> None:
    """Check that every call to the function has a JSON value for each name.

    Raises:
        InvalidOption: The function has unnamed arguments, or a name is unknown or has a
            default that is not a JSON scalar.
    """
    parameters = signature(function).parameters
    if _has_unnamed_arguments(function):
        raise InvalidOption(f"{option} requires named arguments. Remove *args and / from the task's signature.")
    valid_names = [name for name, parameter in parameters.items() if parameter.kind is not Parameter.VAR_KEYWORD]
    for name in names:
        if name not in valid_names:
            choices = ", ".join(valid_names) or "none"
            raise InvalidOption(f"{option} refers to unknown parameter {name!r}. The task's parameters are: {choices}.")
        if parameters[name].default is not Parameter.empty and not _is_plain(parameters[name].default):
            raise InvalidOption(f"{option} requires the default of {name!r} to be None, a string or a number.")


def _has_unnamed_arguments(function: Function) -> bool:
    unnamed = (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL)
    return any(parameter.kind in unnamed for parameter in signature(function).parameters.values())


@cache
def has_secret_parameter(function: Function) -> bool:
    """Return `True` if storing the arguments by name would get one of them redacted."""
    return any(map(is_secret_name, signature(function).parameters)) and not _has_unnamed_arguments(function)


def bind_arguments(
    function: Function, takes_context: bool, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a call's arguments by name, without defaults.

    Equivalent calls, such as `f(1)` and `f(n=1)`, give the same result.

    Raises:
        PayloadInvalid: The function does not accept the arguments.
    """
    function_signature = signature(function)
    parameters = list(function_signature.parameters.values())[takes_context:]
    try:
        function_signature.replace(parameters=parameters).bind(*args, **kwargs)
    except TypeError as error:
        raise PayloadInvalid(f"Invalid arguments for {function.__name__}(): {error}") from None
    positional = {parameter.name: value for parameter, value in zip(parameters, args, strict=False)}
    return {**positional, **kwargs}


def find_stored_defaults(function: Function, options: JobOptions) -> dict[str, Any]:
    """Return the defaults that `unique` and `plaintext_fields` read from the payload.

    Other defaults are not stored, because an older worker may lack the parameter.
    """
    names = set(options.get("plaintext_fields", ()))
    if unique := options.get("unique"):
        names.update(unique.by or ())
    return {name: default for name, default in _find_defaults(function).items() if name in names}


def task_optional_fields(function: Function) -> dict[str, str]:
    """Return the digest of each scalar default, by its path in the payload."""
    return digest_defaults((f"kwargs.{name}", default) for name, default in _find_defaults(function).items())


def _find_defaults(function: Function) -> dict[str, Any]:
    parameters = signature(function).parameters.values()
    return {parameter.name: parameter.default for parameter in parameters if _is_plain(parameter.default)}


def _is_plain(value: object) -> bool:
    """Return `True` if the value is a scalar that survives a JSON round trip."""
    return value is None or type(value) in (str, int, float, bool)


def task_uniqueness(rule: Unique) -> Unique:
    """Adapt a uniqueness rule to a payload that has all its arguments in `kwargs`."""
    return Unique.from_json({**as_job_rule(rule).to_json(), "by": rule.by and [f"kwargs.{name}" for name in rule.by]})


def task_limits(limits: Iterable[Limit], function: Function, takes_context: bool) -> tuple[Limit, ...]:
    """Adapt the selectors and costs of a task's limits to a payload with `args` and `kwargs`."""
    defaults = _find_defaults(function)

    def adapt(select: Selector, name: str) -> Selector:
        def by(payload: Mapping[str, Any]) -> object:
            arguments = bind_arguments(function, takes_context, payload.get("args", ()), payload.get("kwargs", {}))
            return select(defaults | arguments)

        by.__name__ = name
        return by

    @cache  # Limits with one name must have the same selector.
    def adapt_selector(by: By) -> Selector:
        return adapt(by if callable(by) else partial(_build_limit_key, field_names(by)), selector_name(by))

    adapted = tuple(map(copy, limits))
    for limit in adapted:
        if limit.by is not None and field_names(limit.by) != ("tenant",):
            set_fields(limit, by=adapt_selector(limit.by))
        if isinstance(limit, Rate) and isinstance(limit.cost, str):
            set_fields(limit, cost=adapt(methodcaller("get", limit.cost), limit.cost))
    return adapted


def _build_limit_key(names: Sequence[str], arguments: Mapping[str, Any]) -> object:
    values = [arguments[name] for name in names]
    if None in values:
        return None
    return values[0] if len(values) == 1 else "/".join(map(str, values))
