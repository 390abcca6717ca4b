"""An observer's state, and the timing of its searches for lost runs."""

from __future__ import annotations

from dataclasses import replace

import pytest

import actorjobs as aj
from actorjobs._store.engine.workers import MAX_LEADERS
from actorjobs._store.store import Store
from actorjobs._worker.recovery.detector import FailureDetector, has_silent_workers
from actorjobs._worker.recovery.lease import Lease
from actorjobs._worker.recovery.lock_file import LockFile, new_worker
from tests.store.conformance.support import taken, worker


@pytest.fixture
def detector(store: Store, lease: Lease, clock: aj.VirtualClock) -> FailureDetector:
    return FailureDetector(store, lease, clock)


async def is_dead(store: Store, owner: str) -> bool:
    [info] = await store.workers.list([owner])
    return info.is_dead


async def test_search_repeats_after_the_fleet_changes_and_is_otherwise_rare(
    detector: FailureDetector, store: Store, clock: aj.VirtualClock
) -> None:
    searches: list[int] = []
    for second in range(0, 56, 2):
        if second == 42:
            await store.workers.register(worker("peer"))
        if await detector.check():
            searches.append(second)
            detector.record_empty_search()
        await clock.advance(2)
    assert searches == [0, 2, 4, 6, 8, 38, 42, 44, 46, 48, 50]


async def test_brief_outage_gives_a_short_lease_time_to_reconnect(
    detector: FailureDetector, store: Store, clock: aj.VirtualClock
) -> None:
    await store.workers.register(replace(worker("peer"), lease=3))
    await detector.check()
    assert detector.interval == pytest.approx(0.4)
    detector.record_outage()
    for expected in (False, True):
        await clock.advance(3)
        await detector.check()
        assert await is_dead(store, "peer") is expected


@pytest.mark.parametrize("is_observer_dead", [False, True])
async def test_only_a_live_worker_expires_leases(
    detector: FailureDetector, lease: Lease, store: Store, clock: aj.VirtualClock, is_observer_dead: bool
) -> None:
    await store.workers.register(worker("bystander"))
    await store.workers.register(replace(worker("peer"), lease=3))
    await detector.check()
    await store.workers.declare_dead(await store.workers.list([str(lease.owner) if is_observer_dead else "bystander"]))
    await clock.advance(3)
    await detector.check()
    assert await is_dead(store, "peer") is not is_observer_dead


async def test_follower_checks_each_stale_lock_file_once(
    detector: FailureDetector, lease: Lease, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._worker.recovery.lock_file.MAX_STALE_LOCKS", 2)
    lease._rank = MAX_LEADERS
    for number in range(3):
        LockFile(f"another-store-{number}").close()
    assert [await detector.check() for _ in range(3)] == [True, True, False]


async def test_burst_worker_waits_only_for_silent_workers_with_its_runs(lease: Lease, store: Store) -> None:
    await store.workers.register(worker("peer"))
    queue = (await taken(store, "peer")).queue
    await taken(store, str(lease.owner))  # Its lock file proves this worker alive.
    seen = await store.workers.list()
    assert await has_silent_workers(store, seen, [queue])
    assert not await has_silent_workers(store, seen, ["another queue"])
    await store.workers.heartbeat("peer")
    assert not await has_silent_workers(store, seen, [queue])


async def test_lock_file_of_a_dead_worker_stays_until_its_process_exits(
    detector: FailureDetector, store: Store
) -> None:
    lock = LockFile("peer")
    await store.workers.register(new_worker(lock.path))
    await store.workers.declare_dead(await store.workers.list(["peer"]))
    await detector.check()
    assert lock.path.exists()
    lock.close()
    await detector.check()
    assert not lock.path.exists()
