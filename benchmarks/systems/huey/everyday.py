"""The application in Huey on SQLite, with fsync and a stored result for every run."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from benchmarks.everyday import application
from benchmarks.everyday.application import PAYLOAD, SETTINGS

huey: Any = import_module("huey").SqliteHuey(
    filename=SETTINGS.store.removeprefix("sqlite:///"), fsync=True, store_none=True
)
task: Any = huey.task(name="work")(application.perform)


def plain() -> None:
    application.serve(lambda number: task(number, PAYLOAD))


burst = plain  # The client blocks, so it dispatches one run at a time.


def count_results() -> None:
    application.reply(sum(huey.serializer.deserialize(result) == PAYLOAD for result in huey.all_results().values()))
