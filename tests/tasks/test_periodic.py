"""A periodic task runs on schedule, even after failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest

from actorjobs import _tasks as background
from actorjobs._support.clock import VirtualClock
from actorjobs._tasks import Periodic
from tests.support.waiting import until


class FakeTask:
    """A task that records its call times and performs one planned action per call."""

    def __init__(self, clock: VirtualClock, *plan: Exception | float | bool | None) -> None:
        """Store the plan: raise an exception, sleep for a float, return a bool or None."""
        self.clock = clock
        self.plan = list(plan)
        self.times: list[float] = []

    async def __call__(self) -> bool | None:
        self.times.append(round(self.clock.monotonic(), 1))  # The clock wakes sleepers up to 2 ms late.
        action = self.plan.pop(0) if self.plan else None
        if isinstance(action, Exception):
            raise action
        if isinstance(action, float):
            await self.clock.sleep(action)
        return action if isinstance(action, bool) else None


@asynccontextmanager
async def running_periodic(
    task: Any, clock: VirtualClock, interval: float = 1.0, **options: Any
) -> AsyncGenerator[Periodic]:
    options = {"jitter": 0.0, "random": Random(1), **options}
    periodic = Periodic(name="cleanup", fn=task, interval=interval, clock=clock, **options)
    periodic.start()
    try:
        yield periodic
    finally:
        await periodic.stop()
        assert not periodic.is_calling


async def test_runs_immediately_and_after_every_interval(clock: VirtualClock) -> None:
    async with running_periodic(task := FakeTask(clock, None, 4.0), clock, 10) as periodic:
        await clock.advance(40)
        assert (periodic.calls, periodic.failures, periodic.last_seconds) == (4, 0, 0)
    await clock.advance(40)
    assert task.times == [0, 10, 24, 34]


async def test_jitter_extends_interval_by_up_to_its_fraction(clock: VirtualClock) -> None:
    async with running_periodic(task := FakeTask(clock), clock, 10, jitter=0.5):
        await clock.advance(1000)
    gaps = [after - before for before, after in zip(task.times, task.times[1:], strict=False)]
    assert 10 <= min(gaps) < 11
    assert 14 < max(gaps) <= 15


async def test_runs_again_immediately_if_work_remains(clock: VirtualClock) -> None:
    async with running_periodic(task := FakeTask(clock, True, True), clock):
        await clock.advance(1)
    assert task.times == [0, 0, 0, 1]


async def test_failures_back_off_up_to_five_seconds(clock: VirtualClock, caplog: pytest.LogCaptureFixture) -> None:
    errors = [ValueError("one")] * 5
    async with running_periodic(task := FakeTask(clock, *errors), clock) as periodic:
        await clock.advance(20)
        assert periodic.last_error == "ValueError: one"
        await clock.advance(2.1)
        assert periodic.last_error is None
        assert (periodic.calls, periodic.failures) == (7, 5)
    assert task.times == [0, 2, 6, 11, 16, 21, 22]
    assert caplog.text.count("Task 'cleanup' failed: ValueError: one") == 1


async def test_infrequent_task_is_retried_soon_after_failure(clock: VirtualClock) -> None:
    async with running_periodic(task := FakeTask(clock, ValueError(), ValueError()), clock, 300):
        await clock.advance(311)
    assert task.times == [0, 5, 10, 310]


async def test_call_that_times_out_counts_as_failure(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "CALL_TIMEOUT", 0.01)
    async with running_periodic(FakeTask(clock, 3600.0), clock) as periodic:
        await until(lambda: periodic.last_error)
        assert periodic.last_error is not None
        assert "TimeoutError" in periodic.last_error


async def test_leaked_cancellation_counts_as_failure(clock: VirtualClock) -> None:
    async def leak() -> None:
        raise asyncio.CancelledError

    async with running_periodic(leak, clock) as periodic:
        await clock.advance(2)
        assert periodic.failures == 2


async def test_stop_cancels_current_call(clock: VirtualClock) -> None:
    async with running_periodic(FakeTask(clock, 3600.0), clock) as periodic:
        await clock.advance(1)
        assert periodic.is_calling
        assert periodic.calls == 0
