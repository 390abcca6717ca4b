"""Schedules survive a clock that is set back."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime

START = datetime(2027, 1, 1, 0, 30, tzinfo=UTC)
HOUR = timedelta(hours=1)


class WrongClock(aj.VirtualClock):
    """A virtual clock with an error in its wall time only."""

    error = timedelta()

    def now(self) -> datetime:
        return super().now() + self.error

    async def set_error(self, hours: float) -> None:
        self.error = hours * HOUR
        await self.advance(31)


def build_schedule(hours: list[int], **options: Any) -> tuple[Any, aj.Schedule]:
    """Return a job that records the hour of each tick, and its hourly schedule."""

    @aj.job("test:report")
    async def report(ctx: aj.JobContext) -> None:
        hours.append(datetime.fromisoformat(ctx.meta["tick"]).hour)

    return report, aj.Schedule("hourly", job=report, cron="0 * * * *", **options)


@pytest.mark.slow_variants
@pytest.mark.parametrize("options", [{}, {"end_at": START + 6 * HOUR}])
async def test_a_schedule_follows_a_corrected_clock_and_repeats_the_early_tick_on_time(
    make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    hours: list[int] = []
    job, schedule = build_schedule(hours, **options)
    clock = WrongClock(START)
    async with make_runtime(job, clock=clock, schedules=[schedule]) as runtime:
        await clock.set_error(5.5)
        assert hours == [6]
        await clock.set_error(0)
        assert "Moved 1 schedule, such as hourly" in caplog.text
        assert runtime.health == {}
        await clock.advance(hours=5.6)
    assert hours == [6, 1, 2, 3, 4, 5, 6]


async def test_a_small_step_back_is_reported_and_repeats_no_tick(
    make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture
) -> None:
    hours: list[int] = []
    job, schedule = build_schedule(hours)
    clock = WrongClock(START)
    async with make_runtime(job, clock=clock, schedules=[schedule]) as runtime:
        await clock.advance(hours=2)
        await clock.set_error(-2)
        await clock.advance(60)
        assert "is in the future" in runtime.health["clock"]
        assert caplog.text.count("is in the future") == 1
        [finding] = [finding for finding in await runtime.diagnose() if "in the future" in finding.message]
        assert (finding.check, finding.level) == ("schedules", "warning")

        await runtime.schedules.pause("hourly")
        await runtime.schedules.resume("hourly")  # This restarts the schedule from the earlier time.
        await clock.advance(hours=3)
        assert runtime.health == {}
    assert hours == [1, 2, 3]


async def test_a_clock_that_is_briefly_far_behind_repeats_no_tick(make_runtime: MakeRuntime) -> None:
    hours: list[int] = []
    job, schedule = build_schedule(hours, misfire="all")
    clock = WrongClock(START)
    async with make_runtime(job, clock=clock, schedules=[schedule]):
        await clock.advance(hours=5)
        await clock.set_error(-5)
        await clock.set_error(0)
        await clock.advance(hours=1)
    assert hours == [1, 2, 3, 4, 5, 6]


async def test_a_run_that_is_due_by_the_wrong_time_does_not_hold_up_its_schedule(make_runtime: MakeRuntime) -> None:
    hours: list[int] = []
    job, schedule = build_schedule(hours, overlap="queue")
    clock = WrongClock(START)
    async with make_runtime(job, clock=clock, schedules=[schedule]) as runtime:
        await runtime.queues.pause("default")
        await clock.set_error(960)
        await clock.set_error(0)
        await runtime.queues.resume("default")
        await clock.advance(hours=2)
    assert hours == [1, 2]
