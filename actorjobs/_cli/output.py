"""Print command output as text, tables, or JSON.

Rich markup in payloads is never interpreted. Rich is imported lazily so that workers do
not load it.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, cast

import orjson

from actorjobs._support.text import escape_unprintable

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress
    from rich.text import Text

NO_WRAP_COLUMNS = frozenset({"run", "state", "outcome", "attempt", "at", "event", "started", "finished"})
"""Columns that are never wrapped, even in a narrow terminal."""

FLEXIBLE_COLUMN = "last error"
"""The column that is truncated to whatever width remains."""

PIPE_WIDTH = 10_000

STYLES = {
    "succeeded": "green",
    "running": "cyan",
    "retrying": "yellow",
    "dead_lettered": "red",
    "failed": "red",
    "timed_out": "red",
    "canceled": "magenta",
    "expired": "magenta",
    "lost": "red",
}


def console() -> Console:
    """Return a console for standard output. Piped output has one line per row."""
    from rich.console import Console

    has_width = sys.stdout.isatty() or "COLUMNS" in os.environ
    return Console(highlight=False, soft_wrap=False, width=None if has_width else PIPE_WIDTH)


def print_json(value: Any) -> None:
    """Print a value as JSON on one line."""
    text = orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS).decode()
    if (sys.stdout.encoding or "utf-8").lower() != "utf-8":  # The stream's own escapes would not be valid JSON.
        text = json.dumps(json.loads(text), separators=(",", ":"))
    sys.stdout.write(text + "\n")


def print_line(text: str) -> None:
    """Print a line to standard output."""
    console().print(cell(text), soft_wrap=True)


def print_result(value: Any, text: str, as_json: bool) -> None:
    """Print a command's result, either `value` as JSON or a line of `text`."""
    if as_json:
        print_json(value)
    else:
        print_line(text)


def print_error(text: str) -> None:
    """Print a line to standard error."""
    from rich.console import Console

    Console(stderr=True, highlight=False).print(cell(text), soft_wrap=True)


def print_title(title: str) -> None:
    """Print the title of a table, unless the title is empty."""
    if title:
        console().print(cell(title), style="bold")


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print a table with color-coded states."""
    from rich.box import SIMPLE_HEAD
    from rich.table import Table

    print_title(title)
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        overflow: Literal["ellipsis", "fold"] = "ellipsis" if column == FLEXIBLE_COLUMN else "fold"
        table.add_column(column, overflow=overflow, no_wrap=column in NO_WRAP_COLUMNS)
    for row in rows:
        cells = [cell(value) for value in row]
        if FLEXIBLE_COLUMN in columns:
            # Rich shrinks wrappable columns first, so disable wrapping on the cell instead.
            cells[columns.index(FLEXIBLE_COLUMN)].no_wrap = True
        table.add_row(*cells)
    console().print(table)


def cell(value: Any) -> Text:
    """Convert a value to plain text, escaping control characters."""
    from rich.text import Text

    text = "" if value is None else format_value(value)
    escaped = escape_unprintable(text)
    return Text(escaped, style=STYLES.get(escaped, ""))


def format_value(value: object) -> str:
    """Format a tuple as comma-separated values, and a dict or a list as JSON."""
    if isinstance(value, datetime):
        return format_time(value)
    if isinstance(value, tuple):
        return ", ".join(map(format_value, cast("tuple[object, ...]", value)))
    if isinstance(value, dict | list):
        return orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS).decode()
    return str(value)


def format_time(at: datetime, timespec: str = "milliseconds") -> str:
    """Format a time in UTC, omitting the date if it is today."""
    utc = at.astimezone(UTC)
    clock = f"{utc.time().isoformat(timespec)}Z"
    return clock if utc.date() == datetime.now(UTC).date() else f"{utc:%Y-%m-%d} {clock}"


def progress_bar(*, hidden: bool) -> Progress:
    """Create a transient progress bar on standard error, shown only in a terminal."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    is_disabled = hidden or not sys.stderr.isatty()
    return Progress(*columns, console=Console(stderr=True), disable=is_disabled, transient=True)
