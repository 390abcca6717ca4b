"""Tests for cron expressions across DST transitions, with pinned time zone data."""

from __future__ import annotations

import csv
import json
import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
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
    assert list(islice(cron.ticks_after(datetime.fromisoformat(row["from"])), len(ticks))) == ticks


@pytest.mark.parametrize("expression", ["0 7 * * *", "0 * * * *"])
def test_next_tick_is_a_whole_second_in_utc(expression: str) -> None:
    tick = Cron(expression).next_after(datetime.fromisoformat("2027-06-01T08:59:59.999999+02:00"))
    assert tick.isoformat() == "2027-06-01T07:00:00+00:00"


@pytest.mark.parametrize("second", [0, 1, 2, 57, 58, 59])
@pytest.mark.parametrize("day", ["2027-03-28", "2027-10-31"], ids=["spring", "fall"])
def test_tick_at_an_offset_change_is_found_from_any_second(day: str, second: int) -> None:
    now = datetime.fromisoformat(f"{day}T00:59:{second:02}Z")
    ticks = islice(Cron("0 * * * *", "Europe/Berlin").ticks_after(now), 2)
    assert [f"{tick:%H:%M:%S}" for tick in ticks] == ["01:00:00", "02:00:00"]


def test_expression_never_fires_after_the_last_representable_date() -> None:
    with pytest.raises(InvalidOption, match="never fires after 9999-12-31"):
        Cron("0 7 * * *").next_after(datetime(9999, 12, 31, 12, tzinfo=UTC))


@pytest.mark.parametrize(
    "expression", [" @daily ", "0\t0  * * *", "0 0 * * *".ljust(255)], ids=["macro", "tab", "long"]
)
def test_extra_whitespace_is_ignored(expression: str) -> None:
    cron = Cron(expression)
    assert (cron.expression, cron.tz) == (expression, "UTC")
    assert cron.next_after(datetime(2027, 6, 1, 12, tzinfo=UTC)) == datetime(2027, 6, 2, tzinfo=UTC)


@pytest.mark.parametrize(
    ("template", "max_step"),
    [("*/{} * * * *", 60), ("0 */{} * * *", 24), ("0 0 */{} * *", 31), ("0 0 1 */{} *", 12), ("0 0 * * 1-3/2,*/{}", 7)],
)
def test_step_may_be_at_most_the_size_of_its_field(template: str, max_step: int) -> None:
    Cron(template.format(max_step))
    with pytest.raises(InvalidOption, match=f"at most {max_step}, got {max_step + 1} "):
        Cron(template.format(max_step + 1))


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        pytest.param(None, "to be a string", id="type"),
        pytest.param("0 0 * * *".ljust(256), "got 256 characters", id="length"),
        pytest.param("0\N{NO-BREAK SPACE}0 * * *", "printable ASCII", id="character"),
        pytest.param(" @reboot", "Unknown cron macro", id="macro"),
        pytest.param("0 0 * *", "5 fields .* got 4", id="fields"),
        pytest.param("0 24 * * *", "bad hour. Expected hours from 0 to 23", id="range"),
    ],
)
def test_error_explains_why_an_expression_is_invalid(expression: Any, message: str) -> None:
    with pytest.raises(InvalidOption, match=message):
        Cron(expression)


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
