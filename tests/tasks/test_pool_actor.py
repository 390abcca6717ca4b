"""An actor of a pool performs one run at a time, and keeps the application's own actor between them."""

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


class Stage:
    """An actor whose runs are words: "wait" waits, "renew" asks for a new instance, "crash" is a bug of ours."""

    def __init__(self, clock: VirtualClock) -> None:
        self.events: list[str] = []
        self.start_times: list[float] = []
        self.refusals: list[BaseException] = []
        self.stop_error: Exception | None = None
        self.is_alive: bool | BaseException = True
        self.asked = asyncio.Event()
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.may_stop = asyncio.Event()
        self.may_stop.set()
        self.claims = asyncio.Queue[Any]()
        self.load = Load(1)
        self.last_error = ErrorLog(logger, failed="cannot start")
        self.clock = clock
        self.actor = PoolActor(
            name="work/1",
            claims=self.claims,
            perform=self.perform,
            release=self.claims.put_nowait,
            load=self.load,
            make=lambda: Own(self),
            start_error=self.last_error,
            clock=clock,
        )

    async def perform(self, claim: Any, slot: Slot) -> None:
        self.events.append(claim)
        if claim == "wait":
            await asyncio.Event().wait()
        if claim == "crash":
            raise ValueError(claim)
        slot.needs_restart = claim == "renew"

    async def see(self, *claims: str) -> list[str]:
        """What has happened after these runs came."""
        for claim in claims:
            self.claims.put_nowait(claim)
        self.actor.start()
        await loop_turns(20)
        return self.events

    async def stop(self) -> None:
        self.actor.cancel()
        await self.actor.ended()


class Own(aj.Actor):
    """The application's own actor."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage

    async def on_start(self) -> None:
        self.stage.start_times.append(round(self.stage.clock.monotonic(), 1))
        if self.stage.refusals:
            raise self.stage.refusals.pop()
        self.stage.events.append("start")

    async def is_alive(self) -> bool:
        self.stage.asked.set()
        await self.stage.may_answer.wait()
        self.stage.events.append("asked")
        if isinstance(self.stage.is_alive, BaseException):
            raise self.stage.is_alive
        return self.stage.is_alive

    async def on_stop(self) -> None:
        await self.stage.may_stop.wait()
        self.stage.events.append("stop")
        if self.stage.stop_error is not None:
            raise self.stage.stop_error


@pytest.fixture
async def stage(clock: VirtualClock) -> AsyncIterator[Stage]:
    stage = Stage(clock)
    yield stage
    await stage.stop()
    assert stage.load.ready == 0


async def test_it_performs_one_run_after_the_other(stage: Stage) -> None:
    assert await stage.see("one", "two", "wait", "three") == ["start", "one", "two", "wait"]
    assert stage.load.ready == 1
    await stage.stop()
    assert stage.events[-1] == "stop"


async def test_a_failed_start_is_tried_again_within_five_seconds(stage: Stage, clock: VirtualClock) -> None:
    stage.refusals = [ConnectionError("down"), SystemExit(3), asyncio.CancelledError(), *[ConnectionError("down")] * 6]
    stage.actor.start()
    await clock.advance(1)
    assert stage.last_error.last_error == "ConnectionError: down"
    assert stage.load.ready == 0
    await clock.advance(30)
    pauses = [after - before for before, after in zip(stage.start_times, stage.start_times[1:], strict=False)]
    assert pauses == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5, 5], rel=0.15, abs=0.1)
    assert (stage.last_error.last_error, stage.load.ready, stage.actor.failed_starts) == (None, 1, 0)


@pytest.mark.parametrize("stop_error", [None, ConnectionError("gone already")])
async def test_a_handler_has_it_renewed_at_once(stage: Stage, stop_error: Exception | None) -> None:
    stage.stop_error = stop_error
    assert await stage.see("renew", "one") == ["start", "renew", "stop", "start", "one"]


@pytest.mark.parametrize("answer", [False, ConnectionError("gone"), SystemExit(3), asyncio.CancelledError()])
@pytest.mark.parametrize("stop_error", [None, ConnectionError("gone already")])
async def test_one_that_is_gone_is_replaced_before_a_run_and_not_asked_while_it_is_busy(
    stage: Stage, clock: VirtualClock, answer: bool | BaseException, stop_error: Exception | None
) -> None:
    stage.stop_error = stop_error
    assert await stage.see("one", "two") == ["start", "one", "two"]
    await clock.advance(2)
    assert await stage.see("three") == ["start", "one", "two", "asked", "three"]
    stage.events.clear()
    stage.is_alive = answer  # and so says the new one
    for _ in range(2):
        await clock.advance(2)
        await stage.see("four", "five")
    assert stage.events == ["asked", "stop", "start", "five", "four"] * 2


async def test_a_run_is_not_lost_if_it_is_stopped_while_it_asks(stage: Stage, clock: VirtualClock) -> None:
    await stage.see("one")
    await clock.advance(2)
    stage.may_answer.clear()
    stage.claims.put_nowait("two")
    await stage.asked.wait()
    await stage.stop()
    assert stage.events == ["start", "one", "stop"]
    assert stage.claims.get_nowait() == "two"


async def test_retired_it_finishes_its_run(stage: Stage) -> None:
    await stage.see("wait", "one")
    stage.actor.retire()
    await loop_turns(5)
    assert stage.actor.is_running
    await stage.stop()
    assert stage.events == ["start", "wait", "stop"]


async def test_stopping_it_does_not_cut_on_stop_short(stage: Stage) -> None:
    stage.may_stop.clear()
    await stage.see("renew")
    stopping = asyncio.gather(stage.stop(), stage.stop())
    await loop_turns(5)
    assert not stopping.done()
    stage.may_stop.set()
    await stopping
    assert stage.events == ["start", "renew", "stop"]


async def test_a_crash_ends_the_own_actor_too(stage: Stage) -> None:
    assert await stage.see("crash") == ["start", "crash", "stop"]
    assert stage.load.ready == 0
