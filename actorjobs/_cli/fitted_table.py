"""Print a table with one line per row, truncating and omitting columns to fit."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from actorjobs._cli.output import PIPE_WIDTH, cell, console, print_json, print_line, print_table

T = TypeVar("T")

SPACING = 2
"""The width of the padding and the border that each column adds."""


class Column(NamedTuple):
    """A column of a fitted table.

    Attributes:
        min_width: The width to which values are truncated to make room for more columns,
            or `None` to never truncate them, as for IDs that other commands accept.
        rank: The order in which columns get space. Rank 0 is always shown.
    """

    name: str
    min_width: int | None = None
    rank: int = 0


def print_list(
    values: Sequence[T], columns: Sequence[Column], format_row: Callable[[T], Sequence[object]], as_json: bool = False
) -> None:
    """Print values as JSON, or as a fitted table with one row per value."""
    names = [column.name for column in columns]
    if as_json:
        print_json(list(values))
    elif values and console().width < PIPE_WIDTH:
        print_fitted_table(columns, [dict(zip(names, format_row(value), strict=True)) for value in values])
    else:  # Scripts get every column, whatever the values.
        print_table("", names, map(format_row, values))


def print_fitted_table(columns: Sequence[Column], rows: Sequence[Mapping[str, object]]) -> None:
    """Print the columns that have values and fit, and name those that do not fit."""
    from rich.box import SIMPLE_HEAD
    from rich.table import Table

    full_widths: dict[Column, int] = {}
    for column in columns:
        width = max(cell(row[column.name]).cell_len for row in rows)
        if width:
            full_widths[column] = max(width, len(column.name))
    screen = console()
    widths = _fit(full_widths, screen.width)
    shown = [column for column in columns if column in widths]
    table = Table(*(column.name for column in shown), box=SIMPLE_HEAD, padding=(0, 1, 0, 0), pad_edge=False)
    for row in rows:
        cells = [cell(row[column.name]) for column in shown]
        for column, text in zip(shown, cells, strict=True):
            text.truncate(widths[column], overflow="ellipsis")
        table.add_row(*cells)
    # In a very narrow terminal, Rich would otherwise truncate the IDs.
    screen.width = sum(width + SPACING for width in widths.values())
    screen.print(table)
    omitted = [column.name for column in full_widths if column not in widths]
    if omitted:
        print_line(f"Widen the terminal to see: {', '.join(omitted)}")


def _fit(full_widths: Mapping[Column, int], available: int) -> dict[Column, int]:
    """Return the width of each column that fits, distributing spare space by rank."""
    widths: dict[Column, int] = {}
    for column in sorted(full_widths, key=lambda column: column.rank):
        width = full_widths[column]
        if column.min_width is not None:
            width = min(width, column.min_width)
        if column.rank == 0 or width + SPACING <= available:
            widths[column] = width
            available -= width + SPACING
    truncatable = [column for column in widths if column.min_width is not None]
    overflow = -available if truncatable else 0
    for _ in range(overflow):  # The columns of rank 0 do not fit.
        widest = max(truncatable, key=lambda column: widths[column])
        widths[widest] = max(widths[widest] - 1, len(widest.name))
    for column in truncatable:
        extra = min(full_widths[column] - widths[column], max(available, 0))
        widths[column] += extra
        available -= extra
    return widths
