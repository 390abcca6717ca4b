"""Render source code in the style of common formatters."""

from __future__ import annotations

import ast
from collections.abc import Sequence
from typing import Any, Final

INDENT: Final = "    "
INTEGRATION_MODULE: Final = "actorjobs.integrations.celery"
"""The module that generated jobs import their helpers from."""
_MAX_LINE_LENGTH: Final = 120


def literal(value: Any) -> str | None:
    """Render a value as a Python literal, or return `None` if that is not possible."""
    try:
        return quote(value) if ast.literal_eval(repr(value)) == value else None
    except (ValueError, SyntaxError):
        return None


def quote(value: Any) -> str:
    """Return the value's `repr`, preferring double quotes."""
    text = repr(value)
    return text if '"' in text or "\\" in text else text.replace("'", '"')


def wrap_items(before: str, items: Sequence[str], after: str) -> str:
    """Render comma-separated items between `before` and `after`, wrapping long lines."""
    listed = ", ".join(items)
    if len(before + listed + after) <= _MAX_LINE_LENGTH:
        return f"{before}{listed}{after}\n"
    margin = before[: len(before) - len(before.lstrip())]
    inner = margin + INDENT
    one_line = f"{inner}{listed}\n"
    lines = one_line if len(one_line) <= _MAX_LINE_LENGTH else "".join(f"{inner}{item},\n" for item in items)
    return f"{before}\n{lines}{margin}{after}\n"
