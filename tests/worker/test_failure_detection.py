"""Who is declared dead, and who is not: whatever the clocks do, and whoever sleeps."""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._store import Store, open_store
from actorjobs._store.backends.registry import parse_url
from actorjobs._store.backends.sqlite.database import SqliteDatabase
from actorjobs._support.clock import VirtualClock
from actorjobs._worker import lease
from actorjobs._worker.heartbeat import begin_lease, send_heartbeat
from actorjobs._worker.lease import ABANDON_AFTER_SECONDS, CANCEL_AFTER_SECONDS, HEARTBEAT_INTERVAL, Lease
from actorjobs._worker.maintenance.rescue import RESCUE_INTERVAL, rescue
from tests.conftest import MakeRuntime
from tests.store.conformance.support import taken
from tests.support.services import core_on

TICK_SECONDS = 0.25


class WallClock(VirtualClock):
    """The clock that the database writes by. Somebody sets it."""

    ahead = 0.0

    def now(self) -> datetime:
        return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=self.monotonic() + self.ahead)


class OwnClock(aj.SystemClock):
    """The monotonic clock of one computer, which stands still while the computer sleeps."""

    at = 1000.0

    def monotonic(self) -> float:
        return self.at


class Member:
    """A worker's lease, beaten and judging others by the functions that a worker has for it."""

    def __init__(self, store: Store) -> None:
        self.clock = OwnClock()
        self.lease = Lease(clock=self.clock)
        self.lost: list[str] = []
        self.resumed = True
        self._store = store
        self._beat_at = self._look_at = self.clock.at

    async def live(self) -> None:
        """Do what is due."""
        self.clock.at += TICK_SECONDS
        if self.clock.at >= self._beat_at:
            await send_heartbeat(self._store, self.lease, self.lost.append)
            self._beat_at = self.clock.at + HEARTBEAT_INTERVAL
        if self.clock.at >= self._look_at:
            await self.look()

    async def look(self) -> None:
        await rescue(core_on(self._store, self.clock), self.lease)
        self._look_at = self.clock.at + RESCUE_INTERVAL


class Fleet:
    """Three workers on one store, each with a run that takes long."""

    def __init__(self, store: Store, clock: WallClock) -> None:
        self.store = store
        self.clock = clock
        self.members = [Member(store) for _ in range(3)]
        self.runs: list[str] = []

    async def start(self) -> None:
        for member in self.members:
            await begin_lease(self.store, member.lease)
            self.runs.append((await taken(self.store, str(member.lease.owner))).run_id)
            await self.pass_time(1.5)  # they do not beat in step

    async def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            await self.clock.advance(TICK_SECONDS)
            for member in self.members:
                if member.resumed and member.lease.owner is not None:
                    await member.live()

    async def states(self) -> list[aj.RunState]:
        return [(await self.store.runs.get(run_id)).state for run_id in self.runs]


RUNNING, LOST = aj.RunState.RUNNING, aj.RunState.RETRYING


@pytest.fixture
async def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(lease, "boot_id", lambda: os.urandom(18).hex())  # as if each were on a host of its own
    clock = WallClock()
    store = await open_store(f"sqlite:///{tmp_path}/runs.db", namespace="default", clock=clock)
    await store.open()
    fleet = Fleet(store, clock)
    await fleet.start()
    yield fleet
    for member in fleet.members:
        member.lease.end()
    await store.close()


async def test_a_clock_that_is_set_costs_nobody_a_run(fleet: Fleet) -> None:
    await fleet.pass_time(20)
    for step in (20, 600, -600, 20, -3600, 86400 * 2):
        fleet.clock.ahead += step
        await fleet.pass_time(16.25)
    assert await fleet.states() == [RUNNING] * 3
    assert [member.lost for member in fleet.members] == [[]] * 3


@pytest.mark.parametrize("step", [0, 20, 600, -600])
async def test_who_is_really_dead_is_found_within_twenty_seconds_also_after_a_step(fleet: Fleet, step: float) -> None:
    await fleet.pass_time(20)
    fleet.clock.ahead += step
    fleet.members[1].resumed = False
    await fleet.pass_time(9)
    assert await fleet.states() == [RUNNING] * 3
    await fleet.pass_time(11)
    assert await fleet.states() == [RUNNING, LOST, RUNNING]


async def test_who_slept_while_others_were_awake_learns_it_at_once_and_goes_on_under_a_new_id(fleet: Fleet) -> None:
    await fleet.pass_time(20)
    sleeper = fleet.members[1]
    before = sleeper.lease.owner
    sleeper.resumed = False
    await fleet.pass_time(60)
    sleeper.resumed = True
    assert sleeper.lease.claiming_owner == before  # its own clock stood still
    await fleet.pass_time(HEARTBEAT_INTERVAL)
    assert sleeper.lost == [before]
    assert sleeper.lease.claiming_owner not in (None, before)
    await fleet.pass_time(30)
    assert await fleet.states() == [RUNNING, LOST, RUNNING]


async def test_after_a_pause_of_all_everyone_has_time_to_beat(fleet: Fleet) -> None:
    """As when the database was away, or all processes were stopped: time has passed, and nobody has beaten."""
    await fleet.pass_time(20)
    for member in fleet.members:
        member.clock.at += 60
    for member in fleet.members:
        await member.look()
    assert await send_heartbeat(fleet.store, fleet.members[0].lease, fleet.members[0].lost.append)
    await fleet.members[0].look()
    assert await fleet.states() == [RUNNING] * 3
    await fleet.pass_time(30)
    assert await fleet.states() == [RUNNING] * 3


async def test_who_cannot_beat_declares_nobody_dead(fleet: Fleet) -> None:
    await fleet.pass_time(20)
    judge, *others = fleet.members
    for other in others:
        other.resumed = False
    for _ in range(30):
        judge.clock.at += 1
        await judge.look()
    assert await fleet.states() == [RUNNING] * 3


async def test_a_silent_process_of_this_host_lives_until_it_has_given_up_its_runs(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease, "boot_id", lambda: "this boot")
    here = [Member(fleet.store), Member(fleet.store)]
    for member in here:
        await begin_lease(fleet.store, member.lease)
    fleet.members += here
    here[0].resumed = False
    await fleet.pass_time(100)
    assert await fleet.store.workers.heartbeat(str(here[0].lease.owner)) is not None
    here[0].lease.surrender()
    await fleet.pass_time(20)
    assert await fleet.store.workers.heartbeat(str(here[0].lease.owner)) is None


def test_a_process_that_stood_still_first_tries_another_heartbeat() -> None:
    clock = OwnClock()
    its = Lease(clock=clock)
    clock.at += 40
    assert its.age == 40
    for _ in range(5):
        assert its.overdue() == 0
        clock.at += 1
    assert its.overdue() == 45 > ABANDON_AFTER_SECONDS


async def test_a_file_that_is_locked_for_all_costs_no_lease_of_who_is_alone(tmp_path: Path) -> None:
    database = SqliteDatabase(parse_url(f"sqlite:///{tmp_path}/runs.db"), lock_timeout=0.1)
    store = Store(database=database, namespace="default", clock=aj.SystemClock())
    await store.open()
    member, second = Member(store), Member(store)
    await begin_lease(store, member.lease)
    age = CANCEL_AFTER_SECONDS - 1
    with closing(sqlite3.connect(tmp_path / "runs.db", isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        member.clock.at += age
        assert not await send_heartbeat(store, member.lease, member.lost.append)
        assert member.lease.age == 0
        writer.execute("ROLLBACK")
        await begin_lease(store, second.lease)
        writer.execute("BEGIN IMMEDIATE")
        member.clock.at += age
        assert not await send_heartbeat(store, member.lease, member.lost.append)
        assert member.lease.age == age  # the other one may be able to beat
    for one in (member, second):
        one.lease.end()
    await store.close()


@pytest.mark.long
async def test_a_file_that_is_locked_for_long_cancels_no_work_of_who_is_alone(
    make_runtime: MakeRuntime, tmp_path: Path
) -> None:
    @aj.job("test:long")
    async def long(seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "done"

    async with make_runtime(long) as runtime:
        handle = await long.dispatch(2 * CANCEL_AFTER_SECONDS)
        async for entry in handle.events():
            if entry.state is RUNNING:
                break
        with closing(sqlite3.connect(tmp_path / "runs.db", isolation_level=None)) as writer:
            writer.execute("BEGIN IMMEDIATE")
            await asyncio.sleep(1.8 * CANCEL_AFTER_SECONDS)
            writer.execute("ROLLBACK")
        assert await handle.result(timeout=60) == "done"
        assert [attempt.outcome for attempt in await runtime.runs.attempts(handle.id)] == [aj.Outcome.SUCCEEDED]
