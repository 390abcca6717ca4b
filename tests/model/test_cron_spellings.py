"""Schedules accept the usual spellings of time zones and weekday ranges."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from itertools import islice
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from actorjobs._model.cron import Cron
from actorjobs._model.timing import Timing
from actorjobs.errors import InvalidOption


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        ("SAT-SUN", {6, 7}),
        ("mon-sun", {1, 2, 3, 4, 5, 6, 7}),
        ("TUE,5-SUN", {2, 5, 6, 7}),
        ("MON-SUN/2", {1, 3, 5, 7}),
        ("SUN-SUN", {7}),
        ("SUN-TUE", {7, 1, 2}),
    ],
)
def test_range_can_end_on_sunday(days: str, expected: set[int]) -> None:
    ticks = Cron(f"0 9 * * {days}").ticks_after(datetime(2027, 1, 1, tzinfo=UTC))
    assert {tick.isoweekday() for tick in islice(ticks, 7)} == expected


@pytest.mark.parametrize(("tz", "name"), [(ZoneInfo("Europe/Berlin"), "Europe/Berlin"), ("utc", "UTC"), (UTC, "UTC")])
def test_zone_is_stored_by_its_name(tz: Any, name: str) -> None:
    assert Timing(cron="@daily", tz=tz).tz == name


def test_fixed_offset_is_not_taken_for_the_zone_of_its_name() -> None:
    offset: Any = timezone(timedelta(hours=1), "CET")
    with pytest.raises(InvalidOption, match="Unknown time zone"):
        Timing(cron="@daily", tz=offset)
