"""Criteria become a validated filter, which the policy can limit to a tenant."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import actorjobs as aj
from actorjobs._admin.filters import build_filter, has_criteria, parse_rate, parse_time, select_jobs
from actorjobs._model.run import RunFilter, RunState

NOON = datetime(2027, 1, 4, 12, tzinfo=UTC)
TOKYO = timezone(timedelta(hours=9))


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("state", "queued", (RunState.QUEUED,)),
        ("state", ["running", "queued", "running"], (RunState.RUNNING, RunState.QUEUED)),
        ("state", None, None),
        ("job", "mail*", ("mail*",)),
        ("queue", iter(["mail", "sms"]), ("mail", "sms")),
        ("queue", [], ()),
        ("tenant", 7, ("7",)),
        ("tenant", ["acme", 7], ("acme", "7")),
        ("error", None, None),
        ("tag", "import", "import"),
        ("replayed", False, False),
        ("payload", {"order.id": "7"}, {"order.id": "7"}),
        ("payload", None, None),
    ],
)
def test_criterion_is_normalized(name: str, value: Any, expected: Any) -> None:
    assert build_filter({name: value}) == RunFilter(**{name: expected})


@pytest.mark.parametrize("name", ["since", "until", "finished_since"])
def test_time_is_converted_to_utc(name: str) -> None:
    at = getattr(build_filter({name: NOON.astimezone(TOKYO)}), name)
    assert (at, at.tzinfo) == (NOON, UTC)


@pytest.mark.parametrize(
    ("criteria", "message"),
    [
        ({"state": ["queued", "failed"]}, r"one of: .*queued.* Got 'failed'\."),
        ({"state": [7]}, "Got 7"),
        ({"state": 7}, "Got 7"),
        ({"job": ["mail", "*"]}, "would match every run"),
        ({"job": b"mail"}, "got bytes"),
        ({"queue": 1.5}, "got float"),
        ({"queue": ["mail", None]}, "got NoneType"),
        ({"tag": 7}, "tag must be a string"),
        ({"payload": {"id": 7.5}}, "a string, an integer, or a UUID"),
        ({"payload": {7: "id"}}, "payload must be a string"),
        ({"has_journal": "no"}, "True, False or None"),
        ({"since": NOON.replace(tzinfo=None)}, "with a time zone"),
        ({"since": "2h"}, "with a time zone"),
        ({"until": datetime.min.replace(tzinfo=TOKYO)}, "out of range"),
        ({"search": " ".join(map(str, range(21)))}, "20"),
        ({"name": "mail"}, "Unknown criterion 'name'"),
    ],
)
def test_invalid_criterion_is_refused(criteria: dict[str, Any], message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        build_filter(criteria)


@pytest.mark.parametrize(
    ("criteria", "expected"),
    [
        ({}, False),
        ({"tag": "", "job": "", "payload": {}, "queue": None}, False),
        ({"tag": "import"}, True),
        ({"replayed": False}, True),
        ({"job": []}, True),
    ],
)
def test_empty_values_are_not_criteria(criteria: dict[str, Any], expected: bool) -> None:
    assert has_criteria(build_filter(criteria)) is expected


@pytest.mark.parametrize(
    ("criterion", "expected"),
    [(None, {"mail", "mail:send", "sms"}), ("mail", {"mail"}), (("mail:*", "sms"), {"mail:send", "sms"}), ((), set())],
)
def test_jobs_are_selected_by_name_or_prefix(criterion: Any, expected: set[str]) -> None:
    assert set(select_jobs(["mail", "mail:send", "sms"], criterion)) == expected


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("now", 0), ("90s", 90), ("5m", 300), ("2h", 7200), ("3d", 259_200), ("99999999d", 3_153_600_000)],
)
@pytest.mark.parametrize("future", [False, True])
def test_duration_counts_from_now_for_at_most_100_years(text: str, seconds: int, future: bool) -> None:
    offset = timedelta(seconds=seconds if future else -seconds)
    before = datetime.now(UTC)
    at = parse_time("--since", text, future=future)
    assert before <= at - offset <= datetime.now(UTC)


@pytest.mark.parametrize(("text", "days"), [("today", 0), ("yesterday", 1)])
def test_day_starts_at_midnight_utc(text: str, days: int) -> None:
    before = datetime.now(UTC)
    at = parse_time("--since", text) + timedelta(days=days)
    assert at.isoformat() in {f"{day.date()}T00:00:00+00:00" for day in (before, datetime.now(UTC))}


def test_absolute_time_is_a_date_or_has_a_time_zone() -> None:
    assert parse_time("--since", "2027-01-04") == NOON.replace(hour=0)
    assert parse_time("--since", "2027-01-04T21:00+09:00") == NOON


@pytest.mark.parametrize("text", ["2027-01-04T12:00", "soon", "2w", "-2h", "²h", "123456789s", ""])
def test_other_times_are_refused(text: str) -> None:
    with pytest.raises(aj.InvalidOption, match="--since must be a time"):
        parse_time("--since", text)


@pytest.mark.parametrize(
    ("zone", "text", "expected"),
    [
        ("Europe/Berlin", "2027-01-07", "2027-01-06T23:00Z"),
        ("Europe/Berlin", " 2027-07-07 09:30 ", "2027-07-07T07:30Z"),
        ("Europe/Berlin", "2027-10-31T02:30+01:00", "2027-10-31T01:30Z"),
        ("America/Havana", "2025-03-09", "2025-03-09T05:00Z"),  # Midnight is skipped.
        ("America/Havana", "2025-11-02", "2025-11-02T04:00Z"),  # Midnight is repeated.
    ],
)
def test_time_typed_on_a_page_is_in_its_zone(zone: str, text: str, expected: str) -> None:
    assert parse_time("at", text, zone=ZoneInfo(zone)) == datetime.fromisoformat(expected)


@pytest.mark.parametrize(("text", "days"), [("today", 0), ("yesterday", 1)])
def test_day_starts_at_midnight_in_the_zone_of_the_page(text: str, days: int) -> None:
    zone = ZoneInfo("Pacific/Kiritimati")
    before = datetime.now(zone)
    at = parse_time("since", text, zone=zone).astimezone(zone) + timedelta(days=days)
    assert at.isoformat() in {f"{day.date()}T00:00:00+14:00" for day in (before, datetime.now(zone))}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("2027-03-28T02:30", "does not exist in Europe/Berlin"),
        ("2027-10-31T02:30", r"Enter 2027-10-31T02:30:00\+02:00 or 2027-10-31T02:30:00\+01:00"),
        ("0001-01-01", "between the years"),
        ("9999-12-31T23:59Z", "between the years"),
    ],
)
def test_local_time_must_be_one_instant(text: str, message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        parse_time("at", text, zone=ZoneInfo("Europe/Berlin"))


def test_rate_is_in_runs_per_second() -> None:
    assert [parse_rate(text) for text in (None, "20", "20/s", "0.01")] == [None, 20, 20, 0.01]


@pytest.mark.parametrize("text", ["0.009", "inf", "nan", "20/m"])
def test_other_rates_are_refused(text: str) -> None:
    with pytest.raises(aj.InvalidOption, match=r"at least 0\.01"):
        parse_rate(text)
