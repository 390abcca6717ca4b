"""Cron expressions across changes of the clock, with time zone data of a fixed release."""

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
with (CASES / "refuse.csv").open(encoding="utf-8", newline="") as _file:
    REFUSED = [row["expression"] for row in csv.DictReader(_file)]


@pytest.fixture(autouse=True)
def _pinned_zones() -> Iterator[None]:
    """Take the zones from the package `tzdata`, not from this host."""
    zoneinfo.reset_tzpath(to=())
    zoneinfo.ZoneInfo.clear_cache()
    yield
    zoneinfo.reset_tzpath()
    zoneinfo.ZoneInfo.clear_cache()


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row['expression']} {row['zone']} {row['from']}")
def test_the_next_four_ticks(row: dict[str, Any]) -> None:
    cron, tick = Cron(row["expression"], row["zone"]), datetime.fromisoformat(row["from"])
    ticks = [tick := cron.next_after(tick) for _ in row["next"]]
    assert [f"{tick:%Y-%m-%dT%H:%MZ}" for tick in ticks] == row["next"], row["why"]


@pytest.mark.parametrize("expression", REFUSED)
def test_what_is_refused(expression: str) -> None:
    with pytest.raises(InvalidOption):
        Cron(expression)


@pytest.mark.parametrize("tz", ["Europe", "Nope/Nope", "", "../etc/passwd", "localtime", "right/UTC", 1, "A" * 300])
def test_a_time_zone_has_a_name_that_every_host_knows(tz: Any) -> None:
    with pytest.raises(InvalidOption):
        Cron("0 7 * * *", tz)


def test_a_process_knows_the_release_of_its_zones() -> None:
    assert zone_data_version() == "2026f"
    zoneinfo.reset_tzpath()
    assert zone_data_version() != ""
