"""Collects what a person has to look at in a Celery application."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Iterator
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any


class Kind(StrEnum):
    """What a note is about. The first ones weigh most."""

    CHOICE = "note"
    DIFFERS = "differs"
    """It does something else than in Celery."""
    OMITTED = "left out"
    TO_DO = "to do"


Note = Callable[[Kind, str], None]
"""Notes something about one part of the application."""


class Notes:
    """The notes in the order of their kinds. Those with one text are one line, with all their places."""

    def __init__(self) -> None:
        self._places: dict[Kind, dict[str, dict[str, None]]] = {kind: defaultdict(dict) for kind in Kind}

    def add(self, place: str | None, kind: Kind, text: str) -> None:
        """`place` is file:line, or what else a person finds it by."""
        self._places[kind][text] |= {} if place is None else {place: None}

    def at(self, place: str | None) -> Note:
        """Takes the notes about what is there."""
        return partial(self.add, place)

    def __iter__(self) -> Iterator[str]:
        for kind, texts in self._places.items():
            for text, places in texts.items():
                yield f"{kind}: {', '.join(places)}{': ' if places else ''}{text}"


def source_location(function: Any) -> str | None:
    """Where a function is, as file:line. None if it was not written in Python."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return None if code is None else f"{display_path(code.co_filename)}:{code.co_firstlineno}"


def display_path(file: str) -> str:
    """A path as people write it: from here, if it is in this folder."""
    path, here = Path(file), Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)
