"""A periodic duty is called again and again, on time, whatever happens."""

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


class Repository:
    """Notes when it is called, and does what is planned for that call."""

    def __init__(self, clock: VirtualClock, *plan: Exception | float | bool | None) -> None:
        """An error is raised, a number is slept (seconds), True and None are returned."""
        self.clock, self.plan = clock, list(plan)
        self.times: list[float] = []

    async def __call__(self) -> bool | None:
        self.times.append(round(self.clock.monotonic(), 1))  # the clock wakes sleepers up to 2 ms late
        step = self.plan.pop(0) if self.plan else None
        if isinstance(step, Exception):
            raise step
        if isinstance(step, float):
            await self.clock.sleep(step)
        return step if isinstance(step, bool) else None


@asynccontextmanager
async def calling(duty: Any, clock: VirtualClock, interval: float = 1.0, **options: Any) -> AsyncGenerator[Periodic]:
    options = {"jitter": 0.0, "random": Random(1), **options}
    service = Periodic(name="duty", fn=duty, interval=interval, clock=clock, **options)
    service.start()
    try:
        yield service
    finally:
        await service.stop()
        assert not service.is_calling


async def test_it_is_called_at_once_and_then_after_every_interval(clock: VirtualClock) -> None:
    async with calling(duty := Repository(clock, None, 4.0), clock, 10) as service:
        await clock.advance(40)
        assert (service.calls, service.failures, service.last_seconds) == (4, 0, 0)
    await clock.advance(40)
    assert duty.times == [0, 10, 24, 34]


async def test_jitter_lengthens_by_up_to_its_fraction(clock: VirtualClock) -> None:
    async with calling(duty := Repository(clock), clock, 10, jitter=0.5):
        await clock.advance(1000)
    gaps = [after - before for before, after in zip(duty.times, duty.times[1:], strict=False)]
    assert 10 <= min(gaps) < 11
    assert 14 < max(gaps) <= 15


async def test_with_more_to_do_it_is_called_again_at_once(clock: VirtualClock) -> None:
    async with calling(duty := Repository(clock, True, True), clock):
        await clock.advance(1)
    assert duty.times == [0, 0, 0, 1]


async def test_failures_lengthen_the_interval_up_to_five_seconds(
    clock: VirtualClock, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [ValueError("one")] * 5
    async with calling(duty := Repository(clock, *errors), clock) as service:
        await clock.advance(20)
        assert service.last_error == "ValueError: one"
        await clock.advance(2.1)
        assert service.last_error is None
        assert (service.calls, service.failures) == (7, 5)
    assert duty.times == [0, 2, 6, 11, 16, 21, 22]
    assert caplog.text.count("duty failed: ValueError: one") == 1


async def test_a_rare_duty_that_fails_is_tried_again_soon(clock: VirtualClock) -> None:
    async with calling(duty := Repository(clock, ValueError(), ValueError()), clock, 300):
        await clock.advance(311)
    assert duty.times == [0, 5, 10, 310]


async def test_a_call_that_takes_too_long_has_failed(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "LONGEST_CALL_SECONDS", 0.01)
    async with calling(Repository(clock, 3600.0), clock) as service:
        await until(lambda: service.last_error)
        assert service.last_error is not None
        assert "TimeoutError" in service.last_error


async def test_a_cancellation_from_within_is_a_failure(clock: VirtualClock) -> None:
    async def leak() -> None:
        raise asyncio.CancelledError

    async with calling(leak, clock) as service:
        await clock.advance(2)
        assert service.failures == 2


async def test_stop_cancels_the_present_call(clock: VirtualClock) -> None:
    async with calling(Repository(clock, 3600.0), clock) as service:
        await clock.advance(1)
        assert service.is_calling
        assert service.calls == 0
