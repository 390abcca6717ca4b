"""What commands print: text and tables for people, JSON for programs. Markup in payloads has no effect.

Rich is imported when something is printed. Workers do without it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import orjson

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress
    from rich.text import Text

T = TypeVar("T")

UNWRAPPED = frozenset(
    {"run", "batch", "state", "outcome", "attempt", "failures", "time", "at", "event", "started", "ended"}
)
"""Columns that are not wrapped where the terminal is narrow."""

SHORTENED = frozenset({"job", "last error"})
"""Columns that are cut at the end instead."""

FILLER = "last error"
"""The column that gets only the width that the others leave."""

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
    """Standard output, as wide as the terminal. In a pipe every row is one line."""
    from rich.console import Console

    has_width = sys.stdout.isatty() or "COLUMNS" in os.environ
    return Console(highlight=False, soft_wrap=False, width=None if has_width else PIPE_WIDTH)


def print_json(value: Any) -> None:
    """Print a value as JSON on one line."""
    sys.stdout.write(orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS).decode() + "\n")


def print_line(text: str) -> None:
    """Print a line to standard output."""
    console().print(cell(text), soft_wrap=True)


def print_error(text: str) -> None:
    """Print a line to standard error."""
    from rich.console import Console

    Console(stderr=True, highlight=False).print(cell(text), soft_wrap=True)


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print a table, with states in colour."""
    from rich.box import SIMPLE_HEAD
    from rich.table import Table
    from rich.text import Text

    if title:
        console().print(Text(title, style="bold"))
    table = Table(header_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        overflow: Literal["ellipsis", "fold"] = "ellipsis" if column in SHORTENED else "fold"
        table.add_column(column, overflow=overflow, no_wrap=column in UNWRAPPED | SHORTENED - {FILLER})
    for row in rows:
        cells = [cell(value) for value in row]
        if FILLER in columns:
            # Rich shrinks the columns that may wrap first, so only this column's cells forbid it.
            cells[columns.index(FILLER)].no_wrap = True
        table.add_row(*cells)
    console().print(table)


def print_list(values: Sequence[T], columns: Sequence[str], row: Callable[[T], Sequence[Any]], as_json: bool) -> None:
    """Print values as a table with a `row` for each, or as JSON."""
    if as_json:
        print_json(list(values))
    else:
        print_table("", columns, map(row, values))


def cell(value: Any) -> Text:
    """A value as text without markup and control characters."""
    from rich.text import Text

    shown = "" if value is None else _time(value) if isinstance(value, datetime) else str(value)
    clean = "".join(c if c.isprintable() else repr(c)[1:-1] for c in shown)
    return Text(clean, style=STYLES.get(clean, ""))


def _time(at: datetime) -> str:
    """The time in UTC with milliseconds, and the date unless it is today."""
    utc = at.astimezone(UTC)
    clock = utc.strftime("%H:%M:%S.%f")[:-3] + "Z"
    return clock if utc.date() == datetime.now(UTC).date() else f"{utc:%Y-%m-%d} {clock}"


def progress_bar(*, is_hidden: bool) -> Progress:
    """A progress bar on standard error, which disappears at the end. It is shown only in a terminal."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    is_disabled = is_hidden or not sys.stderr.isatty()
    return Progress(*columns, console=Console(stderr=True), disable=is_disabled, transient=True)
