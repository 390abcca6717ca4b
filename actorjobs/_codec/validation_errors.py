"""Format Pydantic validation errors without revealing the input."""

from __future__ import annotations

import re
from typing import Any, Final, cast, get_args

from pydantic import ValidationError
from pydantic_core import core_schema

from actorjobs._codec.invalid_values import format_path
from actorjobs._support.text import one_line

_MAX_ERRORS: Final = 5
_FRAGMENT_LENGTH: Final = 6
_MAX_ITEMS: Final = 1_000
_MAX_REASON_LENGTH: Final = 200
_TYPES_WITH_INPUT: Final = {
    "value_error",
    "assertion_error",
    "union_tag_invalid",
    "get_attribute_error",
    "json_invalid",
}
_SAFE_TYPES: Final = frozenset(get_args(core_schema.ErrorType)) - _TYPES_WITH_INPUT
"""The Pydantic error types whose messages never contain the input."""


def explain(failure: ValidationError, what: str) -> str:
    """Format the errors on one line, such as `payload.title: Field required`."""
    errors = failure.errors(include_url=False, include_context=False)
    lines = [f"{format_path(what, error['loc'])}: {_safe_message(error)}" for error in errors[:_MAX_ERRORS]]
    omitted = len(errors) - len(lines)
    return "; ".join(lines) + (f"; and {omitted} more" if omitted else "")


def list_messages(failure: ValidationError) -> list[tuple[tuple[str | int, ...], str]]:
    """Return the path and the message of each error."""
    return [(error["loc"], _safe_message(error)) for error in failure.errors(include_url=False, include_context=False)]


def _safe_message(error: Any) -> str:
    """Return the validator's message, unless it would leak the input into logs."""
    message = one_line(str(error["msg"]))[:_MAX_REASON_LENGTH]
    if error["type"] in ("enum", "literal_error") and error["loc"][-1:] == ("[key]",) and "'" not in message:
        return f"{message}, but the keys of a JSON object are strings. Use a StrEnum or an IntEnum as the key's type"
    if error["type"] in _SAFE_TYPES or not _leaks_input(message, error["input"]):
        return message
    return f"Rejected by a validator ({error['type']}, message omitted because it contains the value)"


def _leaks_input(message: str, value: Any) -> bool:
    """Return `True` if the message may contain a string or number from the input.

    An input that is too large to search counts as a match. Keys are not searched,
    because they already appear in the error's path.
    """
    fragments = {message[i : i + _FRAGMENT_LENGTH] for i in range(len(message) - _FRAGMENT_LENGTH + 1)}
    pending: list[Any] = [value]
    for _ in range(_MAX_ITEMS):
        if not pending:
            return False
        item = pending.pop()
        if isinstance(item, dict):
            pending.extend(cast("dict[object, object]", item).values())
        elif isinstance(item, list | tuple | set | frozenset):
            pending.extend(cast("list[object]", item))
        elif _leaks_text(message, fragments, item.decode("latin-1") if isinstance(item, bytes) else str(item)):
            return True
    return True


def _leaks_text(message: str, fragments: set[str], text: str) -> bool:
    if len(text) < _FRAGMENT_LENGTH:
        return bool(text) and re.search(rf"(?<!\w){re.escape(text)}(?!\w)", message) is not None
    return any(fragment in text for fragment in fragments)
