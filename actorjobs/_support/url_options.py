"""Options in the query of a database or broker URL."""

from __future__ import annotations

import re
from typing import Any

from actorjobs.errors import InvalidOption, describe


def describe_option(value: object) -> str:
    """Describe the name or value of a URL option for an error message."""
    # After a mistyped separator, the value includes the rest of the URL, which may contain a password.
    return repr(value) if isinstance(value, str) and re.fullmatch(r"[\w-]{0,32}", value) else describe(value)


def pop_integer(query: dict[str, Any], name: str, maximum: int) -> int | None:
    """Remove an integer from 0 to `maximum` and return it, or `None` if it is unset."""
    value: str | None = query.pop(name, None)
    if value is None:
        return None
    if not (value.isdecimal() and len(value) <= 10 and int(value) <= maximum):
        raise InvalidOption(f"{name} must be an integer from 0 to {maximum}. Got {describe_option(value)}.")
    return int(value)
