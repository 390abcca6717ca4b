"""Read rows that may be corrupt.

A row is corrupt if it has values that the store would not have written, for example
after a manual `UPDATE`. Each invalid value is replaced with a safe default and
described in a message. A corrupt row can therefore be displayed and deleted, and it
never prevents other rows from being read.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple, TypeVar

import orjson
from sqlalchemy import Boolean, Double, Table

from actorjobs._codec import MAX_DEPTH, decode
from actorjobs._model.durable import MessageState, StepKind, StepState
from actorjobs._model.run import (
    BatchState,
    Outcome,
    RunState,
)
from actorjobs._model.timing import ScheduleState
from actorjobs._store.schema.columns import (
    EARLIEST,
    LATEST,
    HexBytes,
    LongText,
    ShortText,
    UtcDateTime,
    Values,
)
from actorjobs._store.schema.typed_row import TypedRow

R = TypeVar("R", bound=TypedRow)

MAX_INTEGER = 2**53
_ENUM_COLUMNS: Mapping[tuple[str, str], tuple[Iterable[str], str]] = {
    ("actorjobs_runs", "state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_attempts", "outcome"): (Outcome, Outcome.FAILED),
    ("actorjobs_attempts", "next_state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_steps", "kind"): (StepKind, StepKind.STEP),
    ("actorjobs_steps", "state"): (StepState, StepState.FAILED),
    ("actorjobs_messages", "state"): (MessageState, MessageState.REJECTED),
    ("actorjobs_events", "state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_batches", "state"): (BatchState, BatchState.FAILED),
    ("actorjobs_schedules", "state"): (ScheduleState, ScheduleState.ACTIVE),
}
"""The valid values of each enum column, and the fallback for any other value."""


class _Rule(NamedTuple):
    """The validation rule for the values of a column."""

    nullable: bool
    kind: Any
    fallback: Any
    """The replacement for invalid values if the column is not nullable."""
    low: Any = None
    """The exclusive lower bound for numbers and timestamps."""
    high: Any = None
    """The exclusive upper bound for numbers and timestamps."""
    choices: frozenset[str] | None = None


@cache
def _build_rules(table: Table) -> Mapping[str, _Rule]:
    rules: dict[str, _Rule] = {}
    for column in table.columns:
        nullable = bool(column.nullable)
        match column.type:
            case UtcDateTime():
                rule = _Rule(nullable, datetime, LATEST, EARLIEST, LATEST)
            case ShortText() | LongText() | HexBytes():
                choices, fallback = _ENUM_COLUMNS.get((table.name, column.name), ((), ""))
                rule = _Rule(nullable, str, fallback, choices=frozenset(map(str, choices)) or None)
            case Double():
                rule = _Rule(nullable, (float, int), 0.0, -math.inf, math.inf)
            case Boolean():
                rule = _Rule(nullable, int, False, -MAX_INTEGER, MAX_INTEGER)
            case _:
                low, high = (-1, 10) if column.name == "priority" else (-MAX_INTEGER, MAX_INTEGER)
                rule = _Rule(nullable, int, 0, low, high)
        rules[f"{column.name}"] = rule
    return rules


def sanitize_row(table: Table, row: Values) -> tuple[Values, list[str]]:
    """Return the row with invalid values replaced, and a message for each of them.

    JSON columns are not parsed here. Use `read_json_column` for them.
    """
    rules = _build_rules(table)
    replacements: dict[str, Any] = {}
    for name, value in row.items():
        rule = rules.get(name)
        if rule is not None and not (value is None and rule.nullable):
            is_valid = isinstance(value, rule.kind) and (rule.low is None or rule.low < value < rule.high)
            if not is_valid or (rule.choices is not None and value not in rule.choices):
                replacements[name] = None if rule.nullable else rule.fallback
    if not replacements:
        return row, []
    return {**row, **replacements}, [f"{name} cannot be read" for name in replacements]


def read_sanitized(row_type: type[R], table: Table, rows: Iterable[Values]) -> list[R]:
    """Build typed rows with their invalid values replaced."""
    return [row_type.read(sanitize_row(table, row)[0]) for row in rows]


def read_json(text: str | None, kind: type) -> Any:
    """Parse stored JSON, or return `None` if it is null, invalid, or not of type `kind`."""
    return read_json_column({"value": text}, "value", kind, [])


def read_json_column(row: Values, name: str, kind: type, corruption: list[str]) -> Any:
    """Parse a JSON column, or return `None` if it is null or invalid.

    If the value is invalid or not of type `kind`, a message is appended to
    `corruption`.
    """
    text = row[name]
    if text is None:
        return None
    try:
        value = orjson.loads(text)
    except ValueError:
        corruption.append(f"{name} is not JSON")
        return None
    if not isinstance(value, kind):
        corruption.append(f"{name} is not a {kind.__name__}")
        return None
    if text.count("[") + text.count("{") > _MAX_STORED_DEPTH and _is_too_deep(value):
        corruption.append(f"{name} is nested more than {_MAX_STORED_DEPTH} levels deep")
        return None
    return value


_MAX_STORED_DEPTH = 2 * MAX_DEPTH
"""Twice the payload limit, because some columns nest a payload inside other values."""


def _is_too_deep(value: object) -> bool:
    level: list[Any] = [value]
    for _ in range(_MAX_STORED_DEPTH):
        containers: list[Any] = [
            node.values() if hasattr(node, "values") else node for node in level if type(node) in (dict, list)
        ]
        level = [item for container in containers for item in container]
    return bool(level)


def from_json(text: str | None) -> Any:
    return None if text is None else decode(text)
