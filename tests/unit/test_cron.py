"""Tests for cron expressions across DST transitions, with pinned time zone data."""

from __future__ import annotations

import csv
import json
import zoneinfo
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from actorjobs._model.cron import Cron, zone_data_version
from actorjobs.errors import InvalidOption

CASES = Path(__file__).with_name("cron")
ROWS: list[dict[str, Any]] = json.loads((CASES / "truth.json").read_text(encoding="utf-8"))["rows"]
with (CASES / "invalid.csv").open(encoding="utf-8", newline="") as _file:
    INVALID_EXPRESSIONS = [row["expression"] for row in csv.DictReader(_file)]


@pytest.fixture(autouse=True)
def _pinned_zones() -> Iterator[None]:
    """Load time zones from the `tzdata` package instead of the host."""
    zoneinfo.reset_tzpath(to=())
    zoneinfo.ZoneInfo.clear_cache()
    yield
    zoneinfo.reset_tzpath()
    zoneinfo.ZoneInfo.clear_cache()


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row['expression']} {row['zone']} {row['from']}")
def test_the_next_four_ticks(row: dict[str, Any]) -> None:
    cron = Cron(row["expression"], row["zone"])
    tick = datetime.fromisoformat(row["from"])
    ticks = [tick := cron.next_after(tick) for _ in row["next"]]
    assert [f"{tick:%Y-%m-%dT%H:%MZ}" for tick in ticks] == row["next"], row["why"]


@pytest.mark.parametrize("expression", INVALID_EXPRESSIONS)
def test_rejects_invalid_expression(expression: str) -> None:
    with pytest.raises(InvalidOption):
        Cron(expression)


@pytest.mark.parametrize("tz", ["Europe", "Nope/Nope", "", "../etc/passwd", "localtime", "right/UTC", 1, "A" * 300])
def test_rejects_unknown_or_host_specific_time_zone(tz: Any) -> None:
    with pytest.raises(InvalidOption):
        Cron("0 7 * * *", tz)


def test_zone_data_version_is_reported() -> None:
    assert zone_data_version() == "2026f"
    zoneinfo.reset_tzpath()
    assert zone_data_version() != ""
