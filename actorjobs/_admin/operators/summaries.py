"""Summarize redacted payloads for the run lists of the dashboard and the CLI."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, cast

from actorjobs._admin.diagnostics.explain import first_line
from actorjobs._codec.redaction import REDACTED, UNKNOWN
from actorjobs._support.text import truncate

MAX_SUMMARY_FIELDS: Final = 3
MAX_VALUE_LENGTH: Final = 40


def summarize_payload(payload: Any, display_fields: Sequence[str] = ()) -> list[tuple[str, str]]:
    """Return `(label, value)` for the display fields, or else for the first scalar fields."""
    if not isinstance(payload, Mapping):
        return [] if payload in (None, REDACTED, UNKNOWN) else [("", _format_value(payload))]
    fields = cast("Mapping[str, Any]", payload)
    if display_fields:
        candidates = [(path, value_at(fields, path)) for path in display_fields]
    else:
        nested = [cast("Mapping[str, Any]", value) for value in fields.values() if isinstance(value, Mapping)]
        candidates = [*fields.items(), *(item for mapping in nested for item in mapping.items())]
    summary: list[tuple[str, str]] = []
    for path, value in candidates:
        if isinstance(value, str | int | float) and value not in ("", REDACTED):
            label = field_label(path, value)
            text = _format_value(value)
            if label == "of" and summary:  # Join the two fields, as in "part 39 of 240".
                summary[-1] = (summary[-1][0], f"{summary[-1][1]} of {text}")
            else:
                summary.append((label, text))
    return summary[:MAX_SUMMARY_FIELDS]


def field_label(path: str, value: Any) -> str:
    """Return a field's label, such as `order` for `order_id`. Emails need no label."""
    if isinstance(value, str) and "@" in value:
        return ""
    return path.rpartition(".")[2].removesuffix("_id").replace("_", " ")


def _format_value(value: Any) -> str:
    text = {True: "yes", False: "no"}[value] if isinstance(value, bool) else first_line(str(value))
    return truncate(text, MAX_VALUE_LENGTH)


def value_at(value: Any, path: str) -> Any:
    """Return the value at a dotted path, or `None` if the path does not exist."""
    for segment in path.split("."):
        if isinstance(value, Mapping):
            value = cast("Mapping[str, Any]", value).get(segment)
        elif isinstance(value, list) and segment.isdecimal():
            value = next(iter(cast("Sequence[Any]", value)[int(segment) :]), None)
        else:
            return None
    return value
