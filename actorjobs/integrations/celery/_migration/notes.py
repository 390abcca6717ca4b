"""Collect the notes that a user must review after a migration."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterator
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any


class Kind(StrEnum):
    """The category of a note, in display order."""

    NOTE = "note"
    DIFFERS = "differs"
    """The behavior differs from Celery's."""
    OMITTED = "left out"
    TO_DO = "to do"


Note = Callable[[Kind, str], None]
"""A callback that records a note about one location."""


class Notes:
    """The notes, ordered by kind. Identical notes are merged into one line."""

    def __init__(self) -> None:
        self._locations: dict[Kind, dict[str, dict[str, None]]] = {kind: defaultdict(dict) for kind in Kind}

    def add(self, location: str | None, kind: Kind, text: str) -> None:
        """Record a note at a location, which is `file:line` or a searchable name."""
        self._locations[kind][text] |= {} if location is None else {location: None}

    def at(self, location: str | None) -> Note:
        """Return a callback that records notes at a location."""
        return partial(self.add, location)

    def __iter__(self) -> Iterator[str]:
        for kind, texts in self._locations.items():
            for text, locations in texts.items():
                yield f"{kind}: {', '.join(locations)}{': ' if locations else ''}{text}"


def source_location(function: Any) -> str | None:
    """Return a function's `file:line`, or `None` if it is not written in Python."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return None if code is None else f"{display_path(code.co_filename)}:{code.co_firstlineno}"


def display_path(file: str) -> str:
    """Return a path relative to the working directory if it is inside it."""
    path = Path(file)
    cwd = Path.cwd()
    return str(path.relative_to(cwd) if path.is_relative_to(cwd) else path)
