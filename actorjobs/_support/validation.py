"""Validate user-supplied values. For durations, see `clock.seconds`.

Each check returns the value to use or raises `InvalidOption`. Its `name` argument is an
option name or a lowercase noun phrase. Messages show numbers but never strings, which
may be secrets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from inspect import iscoroutinefunction
from itertools import islice
from typing import Any, TypeAlias, TypeVar, cast, get_args
from uuid import UUID

from actorjobs._support.clock import is_between
from actorjobs.errors import InvalidOption, describe

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

Tenant: TypeAlias = str | int | UUID
"""A tenant's name or ID. It is converted to a string, so `42` is the same as `"42"`."""

MAX_NAMES = 100_000
"""The maximum number of names in an argument that selects tenants, jobs, queues, or tags."""


def normalize_name(value: T) -> T:
    """Convert a string subclass to a plain string, and return any other value unchanged."""
    # F-strings and PyMySQL would write a `(str, Enum)` member as `Class.MEMBER`.
    return cast("T", str.__str__(value)) if isinstance(value, str) else value


def normalize_tenant(value: object, name: str = "tenant") -> str:
    """Convert a `Tenant` to a plain string, using the value of an enum member."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return str(int(value))
    if isinstance(value, UUID):
        return str(value)
    raise InvalidOption(
        f"Expected {name} to be a string, an integer, or a UUID, got {describe(value)}. Pass the tenant's ID or name."
    )


def check_number(value: object, name: str, *, low: float, high: float) -> float:
    """Validate a number from `low` to `high`, inclusive."""
    if not is_between(value, low, high):
        raise InvalidOption(f"Expected {name} to be a number from {low:,.10g} to {high:,.10g}, got {describe(value)}.")
    return float(cast("float", value))


def check_integer(value: object, name: str, *, low: int, high: int, hint: str = "") -> int:
    """Validate an integer from `low` to `high`, inclusive.

    `hint` is a full sentence to append to the error message.

    Raises:
        InvalidOption: The value is not an integer within the bounds.
    """
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        message = f"Expected {name} to be an integer from {low:,} to {high:,}, got {describe(value)}."
        raise InvalidOption(f"{message} {hint}" if hint else message)
    return int(value)


def check_choice(value: object, name: str, choices: Any) -> Any:
    """Validate a string against `choices`, a `Literal` type or a `StrEnum`."""
    allowed = get_args(choices) or list(map(str, choices))
    if not isinstance(value, str) or value not in allowed:
        *others, last = map(repr, allowed)
        raise InvalidOption(f"Expected {name} to be {', '.join(others)} or {last}, got {describe(value)}.")
    return normalize_name(value)


def check_count(items: Iterable[T], name: str, *, high: int, hint: str = "") -> list[T]:
    """Read at most `high` items into a list, so that even an endless iterator is rejected."""
    listed = list(islice(items, high + 1))
    if len(listed) > high:
        raise InvalidOption(f"Expected at most {high:,} {name}, got more. {hint}".rstrip())
    return listed


def check_fields(option: str, referenced: Iterable[str], available: Iterable[str]) -> None:
    """Raise `InvalidOption` if the option refers to an unknown payload field."""
    unknown = set(referenced) - set(available)
    if unknown:
        raise InvalidOption(
            f"{option} refers to an unknown field {min(unknown)!r}. "
            f"Available fields: {', '.join(sorted(available)) or 'none'}."
        )


def with_usage(usage: str, *, keyword: str | None = None) -> Callable[[F], F]:
    """Append `usage` to the `TypeError` for a call that does not match the signature, and has `keyword` if given."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return function(*args, **kwargs)
            except TypeError as error:
                if error.__traceback__ and error.__traceback__.tb_next:  # The function's body raised the error.
                    raise
                if keyword is not None and keyword not in kwargs:
                    raise
                raise TypeError(f"{error}. {usage}") from None

        @wraps(function)
        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return await call(*args, **kwargs)

        return cast("F", call_async if iscoroutinefunction(function) else call)

    return decorate


def set_fields(target: object, **fields: object) -> None:
    """Set the fields of a frozen dataclass from its constructor."""
    for name, value in fields.items():
        object.__setattr__(target, name, value)
