"""Evidence that handlers and the client record outside the actorjobs tables.

Events go to append-only files, which survive SIGKILL. Transactional effects go to an
application table that has no unique constraint, so a repeated effect stays visible.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

DIRECTORY_VARIABLE = "SOAK_DIRECTORY"
CREATE_EFFECTS = """CREATE TABLE soak_effects (
  position bigserial PRIMARY KEY, kind text, key integer, number integer, run text, attempt integer)"""
INSERT_EFFECT = """INSERT INTO soak_effects (kind, key, number, run, attempt)
  VALUES (:kind, :key, :number, :run, :attempt)"""
SELECT_EFFECTS = "SELECT kind, key, number, run, attempt FROM soak_effects ORDER BY position"

EventName: TypeAlias = Literal["acknowledged", "started", "working", "ended"]


class Item(NamedTuple):
    """The identity of a piece of work, which the client chooses."""

    kind: str
    key: int
    number: int


class Event(NamedTuple):
    """An acknowledged dispatch, or a point in a handler.

    `at` is a reading of the machine's monotonic clock, which all processes share. A
    transactional handler records `ended` before it commits, while it still owns the run.
    """

    name: EventName
    item: Item
    run: str
    attempt: int
    at: float
    pid: int


class Effect(NamedTuple):
    """A row that was committed together with a run's success or with a step."""

    item: Item
    run: str
    attempt: int


def record(name: EventName, item: Item, run: str, attempt: int = 0) -> None:
    event = Event(name, item, run, attempt, time.monotonic(), os.getpid())
    os.write(_open_events(event.pid), json.dumps(event).encode() + b"\n")


@cache
def _open_events(_pid: int) -> int:
    return os.open(events_path(Path(os.environ[DIRECTORY_VARIABLE])), os.O_APPEND | os.O_CREAT | os.O_WRONLY)


def events_path(directory: Path) -> Path:
    return directory / "events.jsonl"


def parse_events(lines: Iterable[str]) -> list[Event]:
    return [Event(name, Item(*item), *rest) for name, item, *rest in map(json.loads, lines)]
