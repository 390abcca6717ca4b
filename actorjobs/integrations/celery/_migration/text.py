"""Writes source code as formatters want it."""

from __future__ import annotations

import ast
from collections.abc import Sequence
from typing import Any, Final

INDENT: Final = "    "
_LONGEST_LINE: Final = 120


def literal(value: Any) -> str | None:
    """A value as source code. None if it is not made of numbers, strings, lists and dicts."""
    try:
        return quoted(value) if ast.literal_eval(repr(value)) == value else None
    except (ValueError, SyntaxError):
        return None


def quoted(value: Any) -> str:
    """The `repr`, with double quotes."""
    text = repr(value)
    return text if '"' in text or "\\" in text else text.replace("'", '"')


def wrapped(before: str, items: Sequence[str], after: str) -> str:
    """A line with a list of items between brackets, which are at the ends of `before` and `after`; several lines if it
    would be too long."""
    listed = ", ".join(items)
    if len(before + listed + after) <= _LONGEST_LINE:
        return f"{before}{listed}{after}\n"
    margin = before[: len(before) - len(before.lstrip())]
    inner = margin + INDENT
    one_line = f"{inner}{listed}\n"
    lines = one_line if len(one_line) <= _LONGEST_LINE else "".join(f"{inner}{item},\n" for item in items)
    return f"{before}\n{lines}{margin}{after}\n"
