"""The arguments of a task by name, which is how `unique` and `limits` know them. A run has them as `args` and
`kwargs`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import partial
from inspect import Parameter, signature
from typing import Any

from actorjobs._jobs.options.limits import Limit, field_names
from actorjobs._jobs.options.unique import Unique
from actorjobs._support.validation import set_fields
from actorjobs.errors import InvalidOption, PayloadInvalid

Function = Callable[..., Any]


def check_names(function: Function, option: str, names: Iterable[str]) -> None:
    """`InvalidOption` unless each call of the function has a JSON value for each of these names."""
    parameters = signature(function).parameters
    if any(one.kind in (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL) for one in parameters.values()):
        raise InvalidOption(f"{option} needs a name for each argument: write the task without *args and /")
    known = [name for name, one in parameters.items() if one.kind is not Parameter.VAR_KEYWORD]
    for name in names:
        if name not in known:
            raise InvalidOption(f"{option}: there is no parameter {name!r}; the task has {', '.join(known) or 'none'}")
        if parameters[name].default is not Parameter.empty and not _is_plain(parameters[name].default):
            raise InvalidOption(f"{option}: let the default of {name!r} be None, a string or a number")


def by_name(function: Function, takes_context: bool, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The same for `f(1)` and `f(n=1)`, and whether a plain default is given or not. `PayloadInvalid` if the function
    does not take these arguments."""
    whole = signature(function)
    parameters = list(whole.parameters.values())[takes_context:]
    try:
        whole.replace(parameters=parameters).bind(*args, **kwargs)
    except TypeError as error:
        raise PayloadInvalid(f"{function.__name__}() cannot be called like this: {error}") from None
    defaults = {one.name: one.default for one in parameters if _is_plain(one.default)}
    return {**defaults, **{one.name: value for one, value in zip(parameters, args, strict=False)}, **kwargs}


def _is_plain(value: object) -> bool:
    """Whether JSON gives it back as it is."""
    return value is None or type(value) in (str, int, float, bool)


def task_uniqueness(rule: Unique) -> Unique:
    """The rule for a payload that has all arguments in `kwargs`."""
    return Unique.from_json({**rule.to_json(), "by": rule.by and [f"kwargs.{name}" for name in rule.by]})


def task_limit(limit: Limit, function: Function, takes_context: bool) -> Limit:
    """The limit, with its key, for a payload with `args` and `kwargs`."""
    if limit.by in (None, "tenant", ("tenant",)):
        return limit
    choose = limit.by if callable(limit.by) else partial(_values, field_names(limit.by))

    def by(payload: Mapping[str, Any]) -> object:
        return choose(by_name(function, takes_context, payload["args"], payload["kwargs"]))

    changed = copy(limit)
    set_fields(changed, by=by)
    return changed


def _values(names: Sequence[str], arguments: Mapping[str, Any]) -> object:
    values = [arguments[name] for name in names]
    if None in values:
        return None
    return values[0] if len(values) == 1 else "/".join(map(str, values))
