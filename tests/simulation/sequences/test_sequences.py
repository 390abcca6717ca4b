"""No short sequence of ordinary commands repeats, revives, or skips work."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from actorjobs.admin import Runs
from tests.simulation.databases import Sqlite
from tests.simulation.sequences.applications import APPLICATIONS
from tests.simulation.sequences.search import explore

SAMPLE = ("keyed", "fallback_paid", "chain", "batch", "latest", "schedule")


def check(database: Sqlite, name: str, depth: int) -> None:
    assert explore(database, APPLICATIONS[name], depth).format_examples() == []


@pytest.mark.parametrize("name", SAMPLE)
def test_one_command(database: Sqlite, name: str) -> None:
    check(database, name, 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", APPLICATIONS)
def test_two_commands(database: Sqlite, name: str) -> None:
    check(database, name, 2)


@pytest.mark.long
@pytest.mark.parametrize("name", APPLICATIONS)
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
    assert list(explore(database, APPLICATIONS["unkeyed"], 1).paths) == [violation]
