"""No short sequence of ordinary commands repeats, revives, or skips work."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from actorjobs.admin import Runs
from tests.simulation.databases import Sqlite
from tests.simulation.sequences.applications import APPLICATIONS, CORE_APPLICATIONS
from tests.simulation.sequences.search import explore
from tests.simulation.sequences.world import Warnings

SAMPLE = ("keyed", "fallback_paid", "chain", "batch", "latest", "schedule")
FEATURE_SAMPLE = (
    "moved",
    "deadline",
    "ordered_backlog",
    "keyed_children",
    "batch_nested",
    "checkpoint",
    "stream",
    "rewind",
    "debounce_canceled",
)


def check(database: Sqlite, name: str, depth: int, *, compared: int = 0) -> None:
    assert explore(database, APPLICATIONS[name], depth, compared=compared).format_examples() == []


@pytest.mark.parametrize("name", SAMPLE)
def test_one_command(database: Sqlite, name: str) -> None:
    check(database, name, 1)


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", FEATURE_SAMPLE)
def test_one_command_with_and_without_the_application(database: Sqlite, name: str) -> None:
    check(database, name, 1, compared=1)


@pytest.mark.slow
@pytest.mark.timeout(600)  # The largest search takes most of a minute of CPU time, on cores that other tests share.
@pytest.mark.parametrize("name", CORE_APPLICATIONS)
def test_two_commands(database: Sqlite, name: str) -> None:
    check(database, name, 2)


@pytest.mark.long
@pytest.mark.parametrize("name", APPLICATIONS)
def test_two_commands_with_and_without_the_application(database: Sqlite, name: str) -> None:
    check(database, name, 2, compared=2)


@pytest.mark.long
@pytest.mark.timeout(3600)  # The largest search takes six minutes of CPU time, on cores that other tests share.
@pytest.mark.parametrize("name", CORE_APPLICATIONS)
def test_three_commands(database: Sqlite, name: str) -> None:
    check(database, name, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "violation"), [("cancel", "performed after cancel"), ("retry_many", "work left undone")]
)
def test_ignored_command_is_a_violation(
    database: Sqlite, monkeypatch: pytest.MonkeyPatch, method: str, violation: str
) -> None:
    monkeypatch.setattr(Runs, method, AsyncMock())
    assert list(explore(database, APPLICATIONS["unkeyed"], 1, compared=0).paths) == [violation]


@pytest.mark.slow
def test_silent_difference_is_a_violation(database: Sqlite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Warnings, "emit", Mock())
    assert list(explore(database, APPLICATIONS["deadline"], 1).paths) == ["other effects without the app"]
