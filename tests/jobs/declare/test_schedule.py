"""Tests for deciding which ticks of a schedule create runs."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.declare.schedule import envelope_for_tick
from actorjobs._model.timing import MAX_CATCH_UP, MAX_COUNTED_TICKS, Timing, plan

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
    ("options", "late", "created", "missed"),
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
def test_misfire_policy_handles_missed_ticks(
    options: dict[str, Any], late: float, created: list[int], missed: int
) -> None:
    planned = plan(Timing(**HOURLY, **options), NOON, NOON + timedelta(seconds=late), is_active=False)
    assert (planned.runs, planned.missed) == (hours(*created), missed)
    assert planned.next_at == hours(late // 3600 + 1)[0]


@pytest.mark.slow_variants
@pytest.mark.parametrize("recurrence", [{"every": 1}, {"cron": "* * * * *"}, {"cron": "* * 1-15 * *"}])
@pytest.mark.parametrize("misfire", ["one", "all"])
def test_catching_up_after_a_year_is_bounded(recurrence: dict[str, Any], misfire: Any) -> None:
    timing = Timing(**recurrence, misfire=misfire)
    now = NOON + timedelta(days=365, seconds=-90)
    planned = plan(timing, timing.next_after(NOON), now, is_active=False)
    assert len(planned.runs) == {"one": 61 if "every" in recurrence else 1, "all": MAX_CATCH_UP}[misfire]
    assert planned.missed >= MAX_COUNTED_TICKS - MAX_CATCH_UP
    assert planned.runs[-1] <= now < planned.next_at == timing.next_after(planned.runs[-1])


def test_queued_tick_waits_for_the_previous_run_and_coalesces() -> None:
    timing = Timing(**HOURLY, overlap="queue", misfire="skip")
    held = plan(timing, NOON, NOON, is_active=True)
    assert (held.runs, held.next_at, held.is_held, held.missed) == ((), NOON, True, 0)
    after = plan(timing, NOON, NOON + timedelta(hours=2.5), is_active=False, was_held=True)
    assert (after.runs, after.next_at, after.is_held, after.missed) == (hours(2), hours(3)[0], False, 2)


def test_manually_backdated_schedule_does_not_replay_every_tick() -> None:
    """A backdated row is indistinguishable from a tick that was held for an overlap."""
    planned = plan(Timing(every=60), NOON - timedelta(days=20_000), NOON, is_active=False, was_held=True)
    assert planned.runs == [NOON - timedelta(minutes=1), NOON]


def test_misfire_all_queues_ticks_one_at_a_time() -> None:
    timing = Timing(**HOURLY, overlap="queue", misfire="all")
    first = plan(timing, NOON, NOON + timedelta(hours=2.5), is_active=False)
    assert (first.runs, first.next_at, first.is_held, first.missed) == (hours(0), hours(1)[0], True, 0)


def test_overlap_skip_and_cancel_running() -> None:
    skipped = plan(Timing(**HOURLY, overlap="skip"), NOON, NOON, is_active=True)
    assert (skipped.runs, skipped.missed, skipped.next_at) == ([], 1, hours(1)[0])
    assert plan(Timing(**HOURLY, overlap="cancel_running"), NOON, NOON, is_active=True).runs == [NOON]


def test_every_counts_from_a_fixed_origin() -> None:
    timing = Timing(every=timedelta(minutes=5))
    assert timing.next_after(datetime(2027, 3, 28, 0, 58, 7, tzinfo=UTC)) == datetime(2027, 3, 28, 1, tzinfo=UTC)
    assert timing.next_after(datetime(2027, 3, 28, 1, tzinfo=UTC)) == datetime(2027, 3, 28, 1, 5, tzinfo=UTC)


def test_start_anchors_every() -> None:
    timing = Timing(every=timedelta(weeks=2), start_at=NOON)
    assert timing.next_after(NOON - timedelta(weeks=9)) == NOON
    assert timing.next_after(NOON + timedelta(weeks=9)) == NOON + timedelta(weeks=10)


@pytest.mark.parametrize("misfire", ["one", "all", "skip"])
@pytest.mark.parametrize(("late", "created"), [(60, [2]), (61, [])])
def test_late_ticks_are_missed_after_the_end(misfire: Any, late: int, created: list[int]) -> None:
    timing = Timing(**HOURLY, misfire=misfire, end_at=NOON + timedelta(hours=2, seconds=1))
    planned = plan(timing, NOON, NOON + timedelta(hours=2, seconds=late), is_active=False)
    assert (planned.runs, planned.missed) == (hours(*created), 3 - len(created))


def test_queued_tick_stops_waiting_after_the_end() -> None:
    timing = Timing(**HOURLY, overlap="queue", misfire="all", end_at=hours(2)[0])
    planned = plan(timing, NOON, hours(2)[0], is_active=True, was_held=True)
    assert (planned.runs, planned.missed, planned.is_held) == ([], 2, False)


def test_long_gap_is_counted_only_up_to_the_end() -> None:
    timing = Timing(every=1, start_at=NOON, end_at=hours(1)[0])
    planned = plan(timing, NOON, NOON + timedelta(days=365), is_active=False)
    assert (planned.runs, planned.missed, planned.next_at) == ([], MAX_COUNTED_TICKS, timing.end_at)


@pytest.mark.parametrize("overlap", ["allow", "queue", "cancel_running"])
def test_expired_tick_neither_waits_for_nor_cancels_a_run(overlap: Any) -> None:
    planned = plan(Timing(**HOURLY, overlap=overlap), NOON, hours(0.5)[0], is_active=True, is_expired=lambda _: True)
    assert (planned.runs, planned.missed, planned.is_held) == ([], 1, False)


def test_expired_tick_behind_a_queued_tick_is_not_counted_twice() -> None:
    timing = Timing(**HOURLY, overlap="queue", misfire="all")
    planned = plan(timing, NOON, hours(4)[0], is_active=False, is_expired=hours(0, 3).__contains__)
    assert (planned.runs, planned.missed, planned.next_at) == (hours(1), 1, hours(2)[0])


def test_jitter_delays_a_run_by_the_same_time_on_every_host() -> None:
    schedule = aj.Schedule("a", job=report.options(delay=60), payload=Nothing(), every=3600, jitter=600)
    envelopes = [
        envelope_for_tick(tick, "a", schedule.timing, schedule.envelope) for tick in (NOON, NOON, *hours(1, 2, 3))
    ]
    delays = [(run.run_at - tick).total_seconds() for run, tick in zip(envelopes[1:], hours(0, 1, 2, 3), strict=True)]
    assert envelopes[0].run_at == envelopes[1].run_at
    assert len(set(delays)) == 4
    assert all(60 <= delay < 660 for delay in delays)


@pytest.mark.parametrize(
    ("utc", "local"),
    [
        ("2030-01-31T23:00:00+00:00", "2030-02-01T00:00:00+01:00"),
        ("2030-10-27T00:00:00+00:00", "2030-10-27T02:00:00+02:00"),
        ("2030-10-27T01:00:00+00:00", "2030-10-27T02:00:00+01:00"),
    ],
)
def test_tick_is_in_the_time_zone_of_its_schedule_but_its_key_is_in_utc(utc: str, local: str) -> None:
    schedule = aj.Schedule("a", job=report, payload=Nothing(), cron="0 * * * *", tz="Europe/Berlin")
    envelope = envelope_for_tick(datetime.fromisoformat(utc), "a", schedule.timing, schedule.envelope)
    assert (envelope.meta["tick"], envelope.idempotency_key) == (local, f"a@{utc}")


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
        {"cron": "@daily", "start_at": NOON.replace(tzinfo=None)},
        {"cron": "@daily", "end_at": NOON.date()},
        {"cron": "@daily", "start_at": datetime.min.replace(tzinfo=UTC)},
        {"cron": "@daily", "start_at": NOON, "end_at": NOON},
        {"cron": "@daily", "name": "A b"},
        {"cron": "@daily", "job": report.options(idempotency_key="k")},
        {"cron": "@daily", "job": report.options(run_at=NOON)},
        {"cron": "@daily", "job": report.options(unique=aj.Unique(on_conflict="replace"))},
        {"cron": "@daily", "job": report.envelope(Nothing())},
        {"cron": "@daily", "job": "test:report"},
    ],
)
def test_rejects_invalid_schedule(options: dict[str, Any]) -> None:
    with pytest.raises(aj.InvalidOption):
        aj.Schedule(**{"name": "a", "job": report, "payload": Nothing(), **options})
