"""Which ticks of a schedule make a run."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.declare.schedule import envelope_for_tick
from actorjobs._model.timing import MAX_CATCH_UP, MOST_COUNTED, Timing, plan

NOON = datetime(2027, 6, 1, 12, tzinfo=UTC)
HOURLY: dict[str, Any] = {"every": 3600}


class Nothing(BaseModel):
    pass


@aj.job("test:report")
async def report(payload: Nothing) -> None: ...


@aj.job("test:plain")
async def plain(name: str, times: int = 1) -> None: ...


def hours(*numbers: float) -> list[datetime]:
    return [NOON + timedelta(hours=number) for number in numbers]


@pytest.mark.parametrize(
    ("options", "late", "made", "missed"),
    [
        ({}, 0, [0], 0),
        ({"misfire": "skip"}, 59, [0], 0),
        ({"misfire": "skip"}, 61, [], 1),
        ({"misfire": "one"}, 61, [0], 0),
        ({"misfire": "one"}, 3 * 3600 + 61, [3], 3),
        ({"misfire": "one"}, 3 * 3600 + 1, [3], 3),
        ({"misfire": "skip"}, 3 * 3600 + 1, [3], 3),
        ({"misfire": "all"}, 3 * 3600 + 61, [0, 1, 2, 3], 0),
    ],
)
def test_ticks_that_were_missed(options: dict[str, Any], late: float, made: list[int], missed: int) -> None:
    planned = plan(Timing(**HOURLY, **options), NOON, NOON + timedelta(seconds=late), is_active=False)
    assert (planned.runs, planned.missed) == (hours(*made), missed)
    assert planned.next_at == hours(late // 3600 + 1)[0]


@pytest.mark.parametrize("times", [{"every": 1}, {"cron": "* * * * *"}, {"cron": "* * 1-15 * *"}])
@pytest.mark.parametrize("misfire", ["one", "all"])
def test_a_year_without_workers_is_soon_dealt_with(times: dict[str, Any], misfire: Any) -> None:
    timing, now = Timing(**times, misfire=misfire), NOON + timedelta(days=365, seconds=-90)
    planned = plan(timing, timing.next_after(NOON), now, is_active=False)
    assert len(planned.runs) == {"one": 61 if "every" in times else 1, "all": MAX_CATCH_UP}[misfire]
    assert planned.missed >= MOST_COUNTED - MAX_CATCH_UP
    assert planned.runs[-1] <= now < planned.next_at == timing.next_after(planned.runs[-1])


def test_a_tick_waits_for_the_last_run_and_takes_later_ones_with_it() -> None:
    timing = Timing(**HOURLY, overlap="queue", misfire="skip")
    held = plan(timing, NOON, NOON, is_active=True)
    assert (held.runs, held.next_at, held.is_held, held.missed) == ((), NOON, True, 0)
    after = plan(timing, NOON, NOON + timedelta(hours=2.5), is_active=False, was_held=True)
    assert (after.runs, after.next_at, after.is_held, after.missed) == (hours(2), hours(3)[0], False, 2)


def test_a_time_that_was_set_far_back_by_hand_makes_no_run_for_each_tick_since_then() -> None:
    """Its row looks like that of a tick that had to wait."""
    planned = plan(Timing(every=60), NOON - timedelta(days=20_000), NOON, is_active=False, was_held=True)
    assert planned.runs == [NOON - timedelta(minutes=1), NOON]


def test_with_misfire_all_every_tick_waits_for_its_turn() -> None:
    timing = Timing(**HOURLY, overlap="queue", misfire="all")
    first = plan(timing, NOON, NOON + timedelta(hours=2.5), is_active=False)
    assert (first.runs, first.next_at, first.is_held, first.missed) == (hours(0), hours(1)[0], True, 0)


def test_overlaps_that_are_skipped_or_canceled() -> None:
    skipped = plan(Timing(**HOURLY, overlap="skip"), NOON, NOON, is_active=True)
    assert (skipped.runs, skipped.missed, skipped.next_at) == ([], 1, hours(1)[0])
    assert plan(Timing(**HOURLY, overlap="cancel_running"), NOON, NOON, is_active=True).runs == [NOON]


def test_every_counts_from_a_fixed_origin() -> None:
    timing = Timing(every=timedelta(minutes=5))
    assert timing.next_after(datetime(2027, 3, 28, 0, 58, 7, tzinfo=UTC)) == datetime(2027, 3, 28, 1, tzinfo=UTC)
    assert timing.next_after(datetime(2027, 3, 28, 1, tzinfo=UTC)) == datetime(2027, 3, 28, 1, 5, tzinfo=UTC)


def test_jitter_delays_a_run_by_the_same_time_on_every_host() -> None:
    schedule = aj.Schedule("a", job=report.options(delay=60), payload=Nothing(), every=3600, jitter=600)
    made = [envelope_for_tick(tick, "a", schedule.timing, schedule.envelope) for tick in (NOON, NOON, *hours(1, 2, 3))]
    delays = [(run.run_at - tick).total_seconds() for run, tick in zip(made[1:], hours(0, 1, 2, 3), strict=True)]
    assert made[0].run_at == made[1].run_at
    assert len(set(delays)) == 4
    assert all(60 <= delay < 660 for delay in delays)


def test_a_schedule_takes_every_kind_of_job() -> None:
    by_payload = aj.Schedule("a", job=plain.options(priority=9), payload={"name": "x"}, cron="@daily")
    by_envelope = aj.Schedule("a", job=plain.envelope("x"), cron="@daily")
    assert by_payload.envelope.payload == by_envelope.envelope.payload == {"name": "x", "times": 1}
    assert by_payload.envelope.priority == 9


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"cron": "@daily", "every": 5},
        {"every": 0.5},
        {"every": 60, "tz": "Europe/Berlin"},
        {"cron": "@daily", "misfire": "never"},
        {"cron": "@daily", "overlap": "never"},
        {"cron": "@daily", "jitter": -1},
        {"cron": "@daily", "name": "A b"},
        {"cron": "@daily", "job": report.options(idempotency_key="k")},
        {"cron": "@daily", "job": report.options(run_at=NOON)},
        {"cron": "@daily", "job": report.options(unique=aj.Unique(on_conflict="replace"))},
        {"cron": "@daily", "job": report.envelope(Nothing())},
        {"cron": "@daily", "job": "test:report"},
    ],
)
def test_what_cannot_work_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(aj.InvalidOption):
        aj.Schedule(**{"name": "a", "job": report, "payload": Nothing(), **options})
