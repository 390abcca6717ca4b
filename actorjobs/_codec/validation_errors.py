"""Messages for pydantic's validation errors that do not show the value."""

from __future__ import annotations

import re
from typing import Any, Final, cast, get_args

from pydantic import ValidationError
from pydantic_core import core_schema

from actorjobs._codec.invalid_values import format_path
from actorjobs._support.text import one_line

_SHOWN_PROBLEMS: Final = 5
_PIECE_LENGTH: Final = 6
_MOST_ITEMS: Final = 1_000
_LONGEST_REASON: Final = 200
_TYPES_WITH_INPUT: Final = {
    "value_error",
    "assertion_error",
    "union_tag_invalid",
    "get_attribute_error",
    "json_invalid",
}
_SAFE_TYPES: Final = frozenset(get_args(core_schema.ErrorType)) - _TYPES_WITH_INPUT
"""pydantic's types of errors whose messages never contain the input."""


def explain(failure: ValidationError, what: str) -> str:
    """All errors in one line, as in `payload.title: String should have at least 3 characters`."""
    problems = failure.errors(include_url=False, include_context=False)
    lines = [f"{format_path(what, problem['loc'])}: {_reason(problem)}" for problem in problems[:_SHOWN_PROBLEMS]]
    hidden = len(problems) - len(lines)
    return "; ".join(lines) + (f"; and {hidden} more" if hidden else "")


def _reason(problem: Any) -> str:
    """The validator's message, unless it contains a part of the input: messages end up in logs."""
    message = one_line(str(problem["msg"]))[:_LONGEST_REASON]
    if problem["type"] in _SAFE_TYPES or not _repeats_any(message, problem["input"]):
        return message
    return f"refused by its validator ({problem['type']}; the message is hidden because it shows the value)"


def _repeats_any(message: str, value: Any) -> bool:
    """Whether the message contains a string or number of the input. Also true if the input is too large to search.

    Keys are not searched: every message shows them anyway, as the path.
    """
    pieces = {message[i : i + _PIECE_LENGTH] for i in range(len(message) - _PIECE_LENGTH + 1)}
    waiting: list[Any] = [value]
    for _ in range(_MOST_ITEMS):
        if not waiting:
            return False
        item = waiting.pop()
        if isinstance(item, dict):
            waiting.extend(cast("dict[object, object]", item).values())
        elif isinstance(item, list | tuple | set | frozenset):
            waiting.extend(cast("list[object]", item))
        elif _repeats(message, pieces, item.decode("latin-1") if isinstance(item, bytes) else str(item)):
            return True
    return True


def _repeats(message: str, pieces: set[str], text: str) -> bool:
    if len(text) < _PIECE_LENGTH:
        return bool(text) and re.search(rf"(?<!\w){re.escape(text)}(?!\w)", message) is not None
    return any(piece in text for piece in pieces)
