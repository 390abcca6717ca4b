"""The ticks of a schedule. See also `tests/jobs/declare/test_schedule.py`."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from enum import StrEnum
from itertools import islice
from typing import Any

import pytest

from actorjobs._model.timing import Overlap, TickPlan, Timing, due_ticks, plan
from actorjobs.errors import InvalidOption
from tests.model.support import NOON

INSTANT = timedelta.resolution


def minute(number: float) -> datetime:
    return NOON + timedelta(minutes=number)


def minutes(*numbers: float) -> list[datetime]:
    return [minute(number) for number in numbers]


def test_defaults() -> None:
    timing = Timing(cron="@daily")
    assert (timing.cron, timing.tz, timing.every) == ("@daily", "UTC", None)
    assert (timing.misfire, timing.overlap, timing.jitter) == ("one", "allow", 0)
    assert (timing.start_at, timing.end_at) == (None, None)


def test_bounds_are_inclusive() -> None:
    timing = Timing(every=timedelta(seconds=1), jitter=timedelta(days=1), start_at=NOON, end_at=NOON + INSTANT)
    assert (timing.every, timing.jitter) == (1, 86_400)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"every": 0.999}, "Expected every to be"),
        ({"every": 60, "jitter": 86_400.001}, "Expected jitter to be"),
        ({"cron": "60 * * * *"}, "Invalid cron expression"),
        ({"cron": "@daily", "tz": "Europe/Atlantis"}, "Unknown time zone"),
    ],
)
def test_invalid_option_is_rejected_on_construction(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidOption, match=message):
        Timing(**options)


def test_options_are_converted_to_plain_strings_and_utc() -> None:
    class Setting(StrEnum):
        CRON = "@daily"
        ZONE = "UTC"

    timing = Timing(cron=Setting.CRON, tz=Setting.ZONE)
    assert (type(timing.cron), type(timing.tz)) == (str, str)

    zone = timezone(timedelta(hours=2))
    timing = Timing(every=60, start_at=NOON.astimezone(zone), end_at=minute(1).astimezone(zone))
    assert (str(timing.start_at), str(timing.end_at)) == ("2027-06-01 12:00:00+00:00", "2027-06-01 12:01:00+00:00")


def test_schedule_has_ended_from_its_end_time() -> None:
    timing = Timing(every=60, end_at=NOON)
    assert not timing.has_ended(NOON - INSTANT)
    assert timing.has_ended(NOON)
    assert not Timing(every=60).has_ended(NOON)


def test_interval_without_a_start_counts_from_the_unix_epoch() -> None:
    tick = Timing(every=10_000_019).next_after(NOON)
    assert tick.timestamp() == (NOON.timestamp() // 10_000_019 + 1) * 10_000_019


@pytest.mark.parametrize("recurrence", [{"every": 3600}, {"cron": "0 * * * *"}])
def test_ticks_begin_at_the_start_time_and_ignore_the_end_time(recurrence: dict[str, Any]) -> None:
    timing = Timing(**recurrence, start_at=NOON, end_at=minute(1))
    assert list(islice(timing.ticks_after(minute(-600)), 3)) == minutes(0, 60, 120)
    assert timing.next_after(minute(-600)) == NOON
    assert timing.next_after(NOON) == minute(60)


def test_cron_tick_just_before_the_start_time_is_excluded() -> None:
    assert Timing(cron="0 * * * *", start_at=NOON + INSTANT).next_after(minute(-600)) == minute(60)


def test_cron_ticks_follow_the_time_zone() -> None:
    timing = Timing(cron="0 22 * * *", tz="Asia/Tokyo")
    assert timing.next_after(NOON) == minute(60)
    assert next(timing.ticks_after(NOON)) == minute(60)


def test_tick_is_due_from_its_scheduled_time() -> None:
    timing = Timing(every=60)
    assert due_ticks(timing, NOON, NOON - INSTANT) == ([], NOON, 0)
    assert due_ticks(timing, NOON, NOON) == (minutes(0), minute(1), 1)
    assert due_ticks(timing, NOON, minute(1) - INSTANT) == (minutes(0), minute(1), 1)
    assert due_ticks(timing, NOON, minute(1)) == (minutes(0, 1), minute(2), 2)


def test_tick_at_the_end_time_is_never_due() -> None:
    assert due_ticks(Timing(every=60, end_at=minute(2)), NOON, minute(5)) == (minutes(0, 1), minute(2), 2)
    assert due_ticks(Timing(every=60, end_at=NOON), NOON, minute(5)) == ([], NOON, 0)


@pytest.mark.parametrize(("count", "skipped"), [(999, 0), (1000, 0), (1500, 500)])
def test_only_the_latest_thousand_ticks_are_returned_and_counted(count: int, skipped: int) -> None:
    due, next_at, total = due_ticks(Timing(every=120), NOON, minute(2 * (count - 1)))
    assert due == [minute(2 * number) for number in range(skipped, count)]
    assert (next_at, total) == (minute(2 * count), count - skipped)


def test_latest_ticks_of_a_long_gap_are_found_even_if_none_is_recent() -> None:
    midnight = datetime(2027, 6, 20, tzinfo=UTC)
    first = midnight - timedelta(days=19)
    due, next_at, total = due_ticks(Timing(cron="* 0 * * *"), first, midnight + timedelta(hours=23))
    assert due == [midnight + timedelta(minutes=number) for number in range(60)]
    assert (next_at, total) == (midnight + timedelta(days=1), 1000)


@pytest.mark.parametrize("overlap", ["allow", "queue"])
def test_tick_is_on_time_for_60_seconds(overlap: Overlap) -> None:
    timing = Timing(every=3600, misfire="skip", overlap=overlap)
    assert plan(timing, NOON, minute(1), is_active=False) == TickPlan(runs=[NOON], next_at=minute(60))
    assert plan(timing, NOON, minute(1) + INSTANT, is_active=False) == TickPlan(runs=[], next_at=minute(60), missed=1)


def test_misfire_all_creates_the_latest_100_runs() -> None:
    planned = plan(Timing(every=60, misfire="all"), NOON, minute(149), is_active=False)
    assert planned == TickPlan(runs=minutes(*range(50, 150)), next_at=minute(150), missed=50)


def test_overlap_allow_creates_every_on_time_run_while_another_is_active() -> None:
    planned = plan(Timing(every=30), NOON, minute(1.5), is_active=True)
    assert planned == TickPlan(runs=minutes(0.5, 1, 1.5), next_at=minute(2), missed=1)


@pytest.mark.parametrize(
    "policies",
    [
        {"overlap": "skip", "misfire": "all"},
        {"overlap": "cancel_running", "misfire": "all"},
        {"overlap": "queue", "misfire": "one"},
    ],
)
def test_schedule_that_forbids_overlap_creates_only_the_latest_run(policies: dict[str, Any]) -> None:
    planned = plan(Timing(every=30, **policies), NOON, minute(1), is_active=False)
    assert planned == TickPlan(runs=minutes(1), next_at=minute(1.5), missed=2)


def test_queued_backlog_is_held_at_its_first_tick_while_a_run_is_active() -> None:
    planned = plan(Timing(every=60, overlap="queue", misfire="all"), NOON, minute(149), is_active=True)
    assert planned == TickPlan(runs=(), next_at=NOON, missed=0, is_held=True)


def test_queued_backlog_continues_with_the_oldest_of_the_latest_100_ticks() -> None:
    planned = plan(Timing(every=60, overlap="queue", misfire="all"), NOON, minute(149), is_active=False)
    assert planned == TickPlan(runs=minutes(50), next_at=minute(51), missed=50, is_held=True)
