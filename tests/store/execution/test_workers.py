"""The ranks and metadata of workers, beyond the conformance suite."""

from __future__ import annotations

from dataclasses import replace

from actorjobs._model.lease import DEFAULT_LEASE, MAX_LEASE
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.schema.tables import FRESH_SECONDS
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.support import run_id, worker


async def register(store: Store, *owners: str) -> None:
    for owner in owners:
        await store.workers.register(worker(owner))


async def test_workers_of_the_same_age_are_ranked_by_id(store: Store) -> None:
    await register(store, "b", "c", "a")
    assert [await store.workers.heartbeat(owner) for owner in "abc"] == [0, 1, 2]
    assert [info.id for info in await store.workers.list()] == ["a", "b", "c"]


async def test_draining_worker_is_not_ranked(store: Store) -> None:
    await register(store, "a", "b")
    await store.workers.heartbeat("a", is_draining=True)
    assert await store.workers.heartbeat("b") == 0
    assert [info.is_draining for info in await store.workers.list()] == [True, False]


async def test_worker_is_ranked_only_among_workers_with_its_schedules(store: Store) -> None:
    await register(store, "a", "b", "c", "d")
    for owner, digest in (("a", "old"), ("b", "new"), ("c", "new")):
        await store.workers.update_metadata(owner, WorkerMetadata(schedules=["daily"], schedules_digest=digest))
    assert [await store.workers.heartbeat(owner) for owner in "abcd"] == [0, 0, 1, 3]


async def test_worker_is_ranked_only_while_its_heartbeat_is_recent(store: Store, clock: VirtualClock) -> None:
    await register(store, "a", "b")
    await clock.advance(FRESH_SECONDS)
    assert await store.workers.heartbeat("b") == 1
    await clock.advance(0.001)
    assert await store.workers.heartbeat("b") == 0


async def test_metrics_leader_is_the_oldest_live_worker_that_may_report(
    store: Store, foreign: Store, clock: VirtualClock
) -> None:
    await register(foreign, "foreign")
    for owner in ("dead", "silent", "starting", "reporting"):
        await clock.advance(1)
        await register(store, owner)
    await store.workers.declare_dead(await store.workers.list(["dead"]))
    await store.workers.update_metadata("silent", WorkerMetadata())
    await store.workers.update_metadata("reporting", WorkerMetadata(reports_metrics=True))
    assert await store.workers.find_metrics_leader() == "starting"
    await store.workers.unregister("starting")
    assert await store.workers.find_metrics_leader() == "reporting"


async def test_list_can_select_workers_and_omit_their_metadata(store: Store) -> None:
    registered = worker("a", blocking_run_id=run_id(), loop_lag=1.5, lease=42.0, is_draining=True)
    now = await store.workers.register(registered)
    await register(store, "b")
    metadata = WorkerMetadata(connections=3)
    await store.workers.update_metadata("a", metadata)
    expected = replace(registered, started_at=now, last_heartbeat_at=now)
    assert await store.workers.list(["a"], with_metadata=False) == [expected]
    assert [info.metadata for info in await store.workers.list()] == [metadata, None]
    assert await store.workers.list([]) == []


async def test_corrupt_lease_is_replaced_with_the_default(store: Store) -> None:
    for number, lease in enumerate((0, 0.5, MAX_LEASE, MAX_LEASE + 1)):
        await store.workers.register(worker(f"worker-{number}", lease=lease))
    assert [info.lease for info in await store.workers.list()] == [DEFAULT_LEASE, 0.5, MAX_LEASE, DEFAULT_LEASE]
