"""A pool actor performs one run at a time and keeps the user's actor between runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.attempt import Slot
from actorjobs._engine.fetcher import Load
from actorjobs._engine.pool import PoolActor, logger
from actorjobs._support.clock import VirtualClock
from actorjobs._tasks import ErrorLog
from tests.tasks.conftest import loop_turns


class Harness:
    """A pool actor whose claims are strings: "wait" hangs, "restart" restarts, "crash" raises."""

    def __init__(self, clock: VirtualClock) -> None:
        self.events: list[str] = []
        self.start_times: list[float] = []
        self.start_errors: list[BaseException] = []
        self.stop_error: Exception | None = None
        self.is_alive: bool | BaseException = True
        self.check_started = asyncio.Event()
        self.may_finish_check = asyncio.Event()
        self.may_finish_check.set()
        self.may_stop = asyncio.Event()
        self.may_stop.set()
        self.claims = asyncio.Queue[Any]()
        self.load = Load(1)
        self.last_error = ErrorLog(logger, failed="cannot start")
        self.clock = clock
        self.actor = PoolActor(
            name="work/1",
            index=0,
            claims=self.claims,
            perform=self.perform,
            release=self.claims.put_nowait,
            load=self.load,
            make=lambda: UserActor(self),
            isolated=False,
            predecessors=[],
            start_error=self.last_error,
            clock=clock,
        )

    async def perform(self, claim: Any, slot: Slot) -> None:
        self.events.append(claim)
        if claim == "wait":
            await asyncio.Event().wait()
        if claim == "crash":
            raise ValueError(claim)
        slot.needs_restart = claim == "restart"

    async def feed(self, *claims: str) -> list[str]:
        """Queue the claims, let the actor process them, and return all events so far."""
        for claim in claims:
            self.claims.put_nowait(claim)
        self.actor.task.start()
        await loop_turns(20)
        return self.events

    async def stop(self) -> None:
        self.actor.cancel()
        await self.actor.task.wait_stopped()


class UserActor(aj.Actor):
    """A user-defined actor that records its lifecycle in the harness."""

    def __init__(self, harness: Harness) -> None:
        self.harness = harness

    async def on_start(self) -> None:
        self.harness.start_times.append(round(self.harness.clock.monotonic(), 1))
        if self.harness.start_errors:
            raise self.harness.start_errors.pop()
        self.harness.events.append("start")

    async def is_alive(self) -> bool:
        self.harness.check_started.set()
        await self.harness.may_finish_check.wait()
        self.harness.events.append("check")
        if isinstance(self.harness.is_alive, BaseException):
            raise self.harness.is_alive
        return self.harness.is_alive

    async def on_stop(self) -> None:
        await self.harness.may_stop.wait()
        self.harness.events.append("stop")
        if self.harness.stop_error is not None:
            raise self.harness.stop_error


@pytest.fixture
async def harness(clock: VirtualClock) -> AsyncIterator[Harness]:
    harness = Harness(clock)
    yield harness
    await harness.stop()
    assert harness.load.ready == 0


async def test_performs_runs_sequentially(harness: Harness) -> None:
    assert await harness.feed("one", "two", "wait", "three") == ["start", "one", "two", "wait"]
    assert harness.load.ready == 1
    await harness.stop()
    assert harness.events[-1] == "stop"


async def test_failed_start_is_retried_within_five_seconds(harness: Harness, clock: VirtualClock) -> None:
    harness.start_errors = [
        ConnectionError("down"),
        SystemExit(3),
        asyncio.CancelledError(),
        *[ConnectionError("down")] * 6,
    ]
    harness.actor.task.start()
    await clock.advance(1)
    assert harness.last_error.last_error == "ConnectionError: down"
    assert harness.load.ready == 0
    await clock.advance(30)
    pauses = [after - before for before, after in zip(harness.start_times, harness.start_times[1:], strict=False)]
    assert pauses == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5, 5], rel=0.15, abs=0.1)
    assert (harness.last_error.last_error, harness.load.ready, harness.actor.failed_starts) == (None, 1, 0)


@pytest.mark.parametrize("stop_error", [None, ConnectionError("gone already")])
async def test_handler_restarts_actor_immediately(harness: Harness, stop_error: Exception | None) -> None:
    harness.stop_error = stop_error
    assert await harness.feed("restart", "one") == ["start", "restart", "stop", "start", "one"]


@pytest.mark.parametrize("liveness", [False, ConnectionError("gone"), SystemExit(3), asyncio.CancelledError()])
@pytest.mark.parametrize("stop_error", [None, ConnectionError("gone already")])
async def test_dead_actor_is_replaced_and_busy_actor_is_not_checked(
    harness: Harness, clock: VirtualClock, liveness: bool | BaseException, stop_error: Exception | None
) -> None:
    harness.stop_error = stop_error
    assert await harness.feed("one", "two") == ["start", "one", "two"]
    await clock.advance(2)
    assert await harness.feed("three") == ["start", "one", "two", "check", "three"]
    harness.events.clear()
    harness.is_alive = liveness  # This also applies to the replacement.
    for _ in range(2):
        await clock.advance(2)
        await harness.feed("four", "five")
    assert harness.events == ["check", "stop", "start", "five", "four"] * 2


async def test_stop_during_liveness_check_releases_run(harness: Harness, clock: VirtualClock) -> None:
    await harness.feed("one")
    await clock.advance(2)
    harness.may_finish_check.clear()
    harness.claims.put_nowait("two")
    await harness.check_started.wait()
    await harness.stop()
    assert harness.events == ["start", "one", "stop"]
    assert harness.claims.get_nowait() == "two"


async def test_retired_actor_finishes_its_run(harness: Harness) -> None:
    await harness.feed("wait", "one")
    harness.actor.task.retire()
    await loop_turns(5)
    assert harness.actor.task.is_running
    await harness.stop()
    assert harness.events == ["start", "wait", "stop"]


async def test_stop_does_not_interrupt_on_stop(harness: Harness) -> None:
    harness.may_stop.clear()
    await harness.feed("restart")
    stopping = asyncio.gather(harness.stop(), harness.stop())
    await loop_turns(5)
    assert not stopping.done()
    harness.may_stop.set()
    await stopping
    assert harness.events == ["start", "restart", "stop"]


async def test_crash_also_stops_user_actor(harness: Harness) -> None:
    assert await harness.feed("crash") == ["start", "crash", "stop"]
    assert harness.load.ready == 0
