"""Failure detection under clock jumps, suspended hosts, and locked databases."""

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
from actorjobs._model.lease import LeaseTiming, Phase, phase
from actorjobs._store.backends.registry import parse_url
from actorjobs._store.backends.sqlite.database import SqliteDatabase
from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.liveness import lock_file
from actorjobs._worker.liveness.detector import FailureDetector
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.maintenance.rescue import rescue
from tests.conftest import MakeRuntime
from tests.store.conformance.support import claim_new_run
from tests.support.services import core_on

TICK_SECONDS = 0.25
DEFAULT = LeaseTiming()


class WallClock(VirtualClock):
    """The database's wall clock, which tests can shift."""

    offset = 0.0

    def now(self) -> datetime:
        return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=self.monotonic() + self.offset)


class HostClock(aj.SystemClock):
    """A host's monotonic clock, which stops while the host is suspended."""

    at = 1000.0

    def monotonic(self) -> float:
        return self.at


class SimulatedWorker:
    """A lease that is driven by the real heartbeat and rescue functions."""

    def __init__(self, store: Store, seconds: float = DEFAULT.seconds) -> None:
        self.clock = HostClock()
        self.lost: list[str] = []
        self.lease = Lease(clock=self.clock, seconds=seconds, on_revoked=self.lost.append)
        self._detector = FailureDetector(store, self.lease, self.clock)
        self.is_awake = True
        self._store = store
        self._next_rescue = self.clock.at

    async def tick(self) -> None:
        """Advance the clock by one tick and run the tasks that are due."""
        self.clock.at += TICK_SECONDS
        if self.lease.is_due:
            await self.lease.renew(self._store)
        if self.clock.at >= self._next_rescue:
            await self.run_rescue()

    async def run_rescue(self) -> None:
        await rescue(core_on(self._store, self.clock), self._detector)
        self._next_rescue = self.clock.at + self._detector.interval


class Fleet:
    """Three workers on one store, each with a long run in flight."""

    def __init__(self, store: Store, clock: WallClock) -> None:
        self.store = store
        self.clock = clock
        self.workers: list[SimulatedWorker] = []
        self.runs: list[str] = []

    async def start(self) -> None:
        for _ in range(3):
            self.workers.append(worker := SimulatedWorker(self.store))
            await worker.lease.acquire(self.store)
            self.runs.append((await claim_new_run(self.store, str(worker.lease.owner))).run_id)
            await self.pass_time(1.5)  # Stagger the heartbeats.

    async def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            await self.clock.advance(TICK_SECONDS)
            for worker in self.workers:
                if worker.is_awake:
                    await worker.tick()

    async def states(self) -> list[aj.RunState]:
        return [(await self.store.runs.get(run_id)).state for run_id in self.runs]


RUNNING = aj.RunState.RUNNING
LOST = aj.RunState.RETRYING


@pytest.fixture
async def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(lock_file, "boot_id", lambda: os.urandom(18).hex())  # Put each worker on a separate host.
    clock = WallClock()
    store = await open_store(f"sqlite:///{tmp_path}/runs.db", namespace="default", clock=clock)
    await store.open()
    fleet = Fleet(store, clock)
    await fleet.start()
    yield fleet
    for worker in fleet.workers:
        await worker.lease.release(store)
    await store.close()


async def test_wall_clock_jumps_do_not_lose_runs(fleet: Fleet) -> None:
    await fleet.pass_time(20)
    for step in (20, 600, -600, 20, -3600, 86400 * 2):
        fleet.clock.offset += step
        await fleet.pass_time(16.25)
    assert await fleet.states() == [RUNNING] * 3
    assert [worker.lost for worker in fleet.workers] == [[]] * 3


@pytest.mark.slow_variants
@pytest.mark.parametrize("step", [0, 20, 600, -600])
async def test_dead_worker_is_detected_within_twenty_seconds_despite_clock_jumps(fleet: Fleet, step: float) -> None:
    await fleet.pass_time(20)
    fleet.clock.offset += step
    fleet.workers[1].is_awake = False
    await fleet.pass_time(9)
    assert await fleet.states() == [RUNNING] * 3
    await fleet.pass_time(11)
    assert await fleet.states() == [RUNNING, LOST, RUNNING]


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [3, 15, 60])
async def test_worker_is_judged_by_its_own_lease(fleet: Fleet, seconds: float) -> None:
    worker = SimulatedWorker(fleet.store, seconds)
    await worker.lease.acquire(fleet.store)
    fleet.workers.append(worker)
    fleet.runs.append((await claim_new_run(fleet.store, str(worker.lease.owner))).run_id)
    await fleet.pass_time(20)
    worker.is_awake = False
    await fleet.pass_time(worker.lease.timing.abandon_after - worker.lease.age)
    assert await fleet.states() == [RUNNING] * 4
    await fleet.pass_time(seconds / 15 + 2 * worker.lease.timing.rescue_interval + 2 * TICK_SECONDS)
    assert await fleet.states() == [RUNNING, RUNNING, RUNNING, LOST]


@pytest.mark.slow
async def test_suspended_worker_detects_its_lost_lease_and_takes_a_new_id(fleet: Fleet) -> None:
    await fleet.pass_time(20)
    sleeper = fleet.workers[1]
    before = sleeper.lease.owner
    sleeper.is_awake = False
    await fleet.pass_time(60)
    sleeper.is_awake = True
    assert sleeper.lease.claiming_owner == before  # Its monotonic clock was stopped.
    await fleet.pass_time(DEFAULT.heartbeat_interval + TICK_SECONDS)
    assert sleeper.lost == [before]
    assert sleeper.lease.claiming_owner not in (None, before)
    await fleet.pass_time(30)
    assert await fleet.states() == [RUNNING, LOST, RUNNING]


async def test_worker_without_heartbeats_declares_no_other_worker_dead(fleet: Fleet) -> None:
    await fleet.pass_time(20)
    observer, *others = fleet.workers
    for other in others:
        other.is_awake = False
    for _ in range(30):
        observer.clock.at += 1
        await observer.run_rescue()
    assert await fleet.states() == [RUNNING] * 3


def test_stalled_process_retries_the_heartbeat_before_it_is_overdue() -> None:
    clock = HostClock()
    stalled = Lease(clock=clock)
    clock.at += 40
    assert stalled.age == 40
    for _ in range(5):
        assert stalled.check() is Phase.HOLDING
        clock.at += 1
    assert stalled.check() is Phase.SURRENDERED


@pytest.mark.parametrize(("seconds", "check_every"), [(3, 1), (15, 6)], ids=["short stalls", "blocked event loop"])
def test_only_a_long_pause_of_the_whole_process_excuses_a_late_heartbeat(seconds: float, check_every: int) -> None:
    clock = HostClock()
    late = Lease(clock=clock, seconds=seconds)
    for tick in range(1, 31):
        clock.at += 0.5
        if tick % check_every == 0:
            assert late.check() is phase(tick / 2, late.timing)
        late.record_activity()


async def test_locked_database_does_not_age_the_only_workers_lease(tmp_path: Path) -> None:
    database = SqliteDatabase(parse_url(f"sqlite:///{tmp_path}/runs.db"), lock_timeout=0.1)
    store = Store(database=database, namespace="default", clock=aj.SystemClock())
    await store.open()
    worker = SimulatedWorker(store)
    second = SimulatedWorker(store)
    await worker.lease.acquire(store)
    age = DEFAULT.cancel_after - 1
    with closing(sqlite3.connect(tmp_path / "runs.db", isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        worker.clock.at += age
        await worker.lease.renew(store)
        assert worker.lease.age == 0
        writer.execute("ROLLBACK")
        await second.lease.acquire(store)
        writer.execute("BEGIN IMMEDIATE")
        worker.clock.at += age
        await worker.lease.renew(store)
        assert worker.lease.age == age  # The second worker might still be sending heartbeats.
    for participant in (worker, second):
        await participant.lease.release(store)
    await store.close()


@pytest.mark.long
async def test_long_database_lock_does_not_cancel_the_only_workers_runs(
    make_runtime: MakeRuntime, tmp_path: Path
) -> None:
    @aj.job("test:long")
    async def long(seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "done"

    async with make_runtime(long) as runtime:
        handle = await long.dispatch(2 * DEFAULT.cancel_after)
        async for entry in handle.events():
            if entry.state is RUNNING:
                break
        with closing(sqlite3.connect(tmp_path / "runs.db", isolation_level=None)) as writer:
            writer.execute("BEGIN IMMEDIATE")
            await asyncio.sleep(1.8 * DEFAULT.cancel_after)
            writer.execute("ROLLBACK")
        assert await handle.result(timeout=60) == "done"
        assert [attempt.outcome for attempt in await runtime.runs.attempts(handle.id)] == [aj.types.Outcome.SUCCEEDED]
