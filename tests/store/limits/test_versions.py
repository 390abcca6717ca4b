"""The choice among the limits that active workers define."""

from __future__ import annotations

from dataclasses import replace

from actorjobs._store.limits.versions import LimitVersions
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.support import JOB, QUEUE, worker

OLD = WorkerMetadata(jobs={JOB: 1}, queues={QUEUE: 1}, partitions={f"job {JOB}": "old"})
NEW = replace(OLD, partitions={f"job {JOB}": "new"})


async def start(store: Store, clock: VirtualClock, **workers: WorkerMetadata) -> None:
    """Start the workers one after another."""
    for owner, metadata in workers.items():
        await clock.advance(1)
        await store.workers.register(worker(owner))
        await store.workers.update_metadata(owner, metadata)


async def find_newer(store: Store, versions: LimitVersions, owner: str) -> WorkerMetadata | None:
    newer = await store._database.read(lambda connection: versions.superseded(connection, owner, QUEUE, [JOB]))
    return newer.get(JOB)


async def test_restart_does_not_restore_an_old_definition_but_a_rollback_does(
    store: Store, clock: VirtualClock
) -> None:
    versions = LimitVersions(store._context)
    await start(store, clock, old=OLD, new=NEW, second_new=replace(NEW, connections=2), restarted=OLD)
    owners = ("old", "new", "restarted", "unregistered")
    assert [await find_newer(store, versions, owner) for owner in owners] == [NEW, None, NEW, None]
    await store.workers.declare_dead(await store.workers.list(["old"]))
    assert [await find_newer(store, versions, owner) for owner in ("new", "restarted")] == [OLD, None]


async def test_only_workers_that_perform_the_job_in_the_queue_define_its_limits(
    store: Store, foreign: Store, clock: VirtualClock
) -> None:
    versions = LimitVersions(store._context)
    await start(store, clock, old=OLD, other_job=replace(NEW, jobs={}), other_queue=replace(NEW, queues={}))
    await start(foreign, clock, foreign=NEW)
    await store.workers.register(worker("starting"))
    assert await find_newer(store, versions, "old") is None
    with_queue_limit = replace(OLD, partitions={**OLD.partitions, f"queue {QUEUE}": "new"})
    await store.workers.update_metadata("starting", with_queue_limit)
    assert await find_newer(store, versions, "old") == with_queue_limit
