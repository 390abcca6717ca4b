"""An observer's state, and the timing of its searches for lost runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.lease import LockState
from actorjobs._store.execution.workers import MAX_LEADERS
from actorjobs._store.reports import WorkerInfo
from actorjobs._store.store import Store
from actorjobs._worker.liveness.detector import FailureDetector, has_silent_workers
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.liveness.lock_file import LockFile, new_worker
from tests.store.conformance.support import claim_new_run, worker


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
    monkeypatch.setattr("actorjobs._worker.liveness.lock_file.MAX_STALE_LOCKS", 2)
    lease._rank = MAX_LEADERS
    for number in range(3):
        LockFile(f"another-store-{number}").close()
    assert [await detector.check() for _ in range(3)] == [True, True, False]


async def test_follower_forgets_the_lock_files_that_are_gone(detector: FailureDetector, lease: Lease) -> None:
    lease._rank = MAX_LEADERS
    for number in range(3):
        lock_file = LockFile(f"another-store-{number}")
        lock_file.close()
        assert await detector.check()
        lock_file.path.unlink()
    assert detector._checked_locks == {"another-store-2"}


async def test_burst_worker_waits_only_for_silent_workers_with_its_runs(lease: Lease, store: Store) -> None:
    await store.workers.register(worker("peer"))
    queue = (await claim_new_run(store, "peer")).queue
    await claim_new_run(store, str(lease.owner))  # Its lock file proves this worker alive.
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


async def test_silence_counts_only_while_the_heartbeats_of_the_observer_succeed(
    detector: FailureDetector, lease: Lease, store: Store, clock: aj.VirtualClock
) -> None:
    await store.workers.register(worker("peer", lease=3))
    await detector.check()
    await clock.advance(60)
    await detector.check()
    await lease.renew(store)
    for seconds, expected in ((2.75, False), (0.25, True)):
        await clock.advance(seconds)
        await detector.check()
        assert await is_dead(store, "peer") is expected


async def test_each_heartbeat_restarts_the_silence_when_it_is_first_seen(
    detector: FailureDetector, store: Store, clock: aj.VirtualClock
) -> None:
    await store.workers.register(worker("peer", lease=3))
    await detector.check()
    await clock.advance(1)
    await store.workers.heartbeat("peer")
    for seconds, expected in ((2, False), (2.75, False), (0.25, True)):
        await clock.advance(seconds)
        await detector.check()
        assert await is_dead(store, "peer") is expected


async def test_slow_query_does_not_count_as_silence(
    detector: FailureDetector, store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def list_slowly(*args: Any, **options: Any) -> Sequence[WorkerInfo]:
        workers = await list_workers(*args, **options)
        await clock.advance(3)
        return workers

    list_workers = store.workers.list
    await store.workers.register(worker("peer", lease=3))
    with monkeypatch.context() as patch:
        patch.setattr(store.workers, "list", list_slowly)
        await detector.check()
        await detector.check()
    assert not await is_dead(store, "peer")


async def test_open_session_or_held_lock_keeps_a_silent_worker_alive(
    detector: FailureDetector, store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def session_ages(workers: Sequence[WorkerInfo]) -> dict[str, float]:
        assert {info.id for info in workers} == {"connected", "gone"}
        return {"connected": 3.0}

    monkeypatch.setattr(store.workers, "session_ages", session_ages)
    lock = LockFile("local")
    for info in (worker("connected"), worker("gone"), new_worker(lock.path)):
        await store.workers.register(replace(info, lease=3))
    await detector.check()
    await clock.advance(3)
    await detector.check()
    lock.release()
    assert [info.id for info in await store.workers.list() if info.is_dead] == ["gone"]


async def test_worker_does_not_judge_itself_and_checks_no_faster_than_the_minimum_lease(
    detector: FailureDetector, lease: Lease, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.workers.register(worker("peer", lease=0.1))
    await detector.check(has_peers=False)
    assert detector.interval == 2
    await detector.check()
    assert detector.interval == pytest.approx(0.4)

    await store.workers.declare_dead(await store.workers.list(["peer"]))
    monkeypatch.setattr("actorjobs._worker.liveness.detector.read_lock", lambda _worker: LockState.RELEASED)
    await detector.check()
    assert (detector.interval, await is_dead(store, str(lease.owner))) == (2, False)


async def test_death_of_a_peer_starts_a_search_immediately(
    detector: FailureDetector, store: Store, clock: aj.VirtualClock
) -> None:
    lock = LockFile("peer")
    await store.workers.register(new_worker(lock.path))
    await detector.check()
    await clock.advance(8)
    detector.record_empty_search()
    assert not await detector.check()
    lock.close()
    assert await detector.check()
    assert (await is_dead(store, "peer"), lock.path.exists()) == (True, False)


async def test_lock_file_stays_as_evidence_until_its_worker_is_declared_dead(
    detector: FailureDetector, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def skip_locked_rows(_workers: Sequence[WorkerInfo]) -> list[str]:
        return []

    monkeypatch.setattr(store.workers, "declare_dead", skip_locked_rows)
    lock = LockFile("peer")
    await store.workers.register(new_worker(lock.path))
    lock.close()
    await detector.check()
    assert lock.path.exists()
