"""Checks of values that users give: numbers and fixed choices. (`clock.seconds` checks durations.)

Each returns the value to use and raises `InvalidOption` for one that cannot work. Messages show numbers, never text:
that may be a secret.
"""

from __future__ import annotations

from typing import Any, cast, get_args

from actorjobs._support.clock import is_between
from actorjobs.errors import InvalidOption, describe


def check_number(value: object, name: str, *, low: float, high: float) -> float:
    """A number from `low` to `high`."""
    if not is_between(value, low, high):
        raise InvalidOption(f"{name} must be a number from {low:,.10g} to {high:,.10g}, not {describe(value)}")
    return float(cast("float", value))


def check_integer(value: object, name: str, *, low: int, high: int, hint: str = "") -> int:
    """A whole number from `low` to `high`; the message ends with `hint`."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise InvalidOption(f"{name} must be a whole number from {low:,} to {high:,}, not {describe(value)}{hint}")
    return int(value)


def check_choice(value: object, name: str, choices: Any) -> Any:
    """One of the strings of `choices`, a `Literal`."""
    allowed = get_args(choices)
    if not isinstance(value, str) or value not in allowed:
        *others, last = map(repr, allowed)
        raise InvalidOption(f"{name} must be {', '.join(others)} or {last}, not {describe(value)}")
    return value


def set_fields(target: object, **fields: object) -> None:
    """Set fields of a frozen dataclass, for its own constructor."""
    for name, value in fields.items():
        object.__setattr__(target, name, value)
