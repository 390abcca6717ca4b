"""Which of the workers deletes old runs and counts those that wait, and how it goes about it."""

from __future__ import annotations

from pathlib import Path

import pytest

from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import RunFilter, RunState
from actorjobs._store import open_store
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.heartbeat import begin_lease, send_heartbeat
from actorjobs._worker.lease import Lease
from actorjobs._worker.maintenance import retention
from actorjobs._worker.maintenance.statistics import BacklogRecorder
from actorjobs._worker.maintenance.task import Maintenance
from tests.store.conformance.support import accepted, envelope
from tests.support.services import core_on

KEEP: dict[RunState, float | None] = dict.fromkeys(TERMINAL, 60.0)


async def test_only_the_oldest_living_worker_deletes_old_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "PURGE_LIMIT", 2)
    clock = VirtualClock()
    store = await open_store(f"sqlite:///{tmp_path}/jobs.db", namespace="default", clock=clock)
    await store.open()
    leases: list[Lease] = []
    for _ in range(3):
        leases.append(Lease(clock=clock))
        await begin_lease(store, leases[-1])
        await clock.advance(1)
        await send_heartbeat(store, leases[-1], lambda _: None)
    for run_id in await accepted(store, *(envelope() for _ in range(5))):
        await store.runs.cancel(run_id, None, None)
    await clock.advance(61)

    async def left_after(lease: Lease) -> int:
        core = core_on(store, clock)
        maintenance = Maintenance(core, lease)
        maintenance.add(retention.retention_task(core, KEEP))
        await clock.advance(retention.RETENTION_INTERVAL)
        await maintenance.catch_up(lambda: None)
        return (await store.runs.count_by_state(RunFilter()))[RunState.CANCELED]

    assert await left_after(leases[1]) == 5
    await store.workers.declare_dead([(await store.workers.list())[0]])
    for lease in leases[1:]:
        await send_heartbeat(store, lease, lambda _: None)
    assert await left_after(leases[2]) == 5
    assert await left_after(leases[1]) == 0
    for lease in leases:
        lease.end()
    await store.close()


async def test_what_waits_is_counted_once_a_minute_by_one_worker(tmp_path: Path) -> None:
    clock = VirtualClock()
    store = await open_store(f"sqlite:///{tmp_path}/jobs.db", namespace="default", clock=clock)
    await store.open()
    began, leases = await store.now(), [Lease(clock=clock) for _ in range(2)]
    core = core_on(store, clock)
    record = BacklogRecorder(core)
    follower = Maintenance(core, leases[1])
    follower.add(BacklogRecorder(core).task)
    for lease in leases:
        await begin_lease(store, lease)
        await clock.advance(1)
        await send_heartbeat(store, lease, lambda _: None)
    for minute in range(3):
        await accepted(store, envelope(), envelope(delay=3600))
        await follower.catch_up(lambda: None)
        assert len(await store.statistics.waiting(began)) == 2 * minute
        pause = await record.write()
        assert await record.write() == pause  # too early: nothing is counted
        assert len(await store.statistics.waiting(began)) == 2 * (minute + 1)  # for the queue, and for all
        await clock.advance(pause)
    found = [one for one in await store.statistics.waiting(began) if not one.queue]
    assert [one.waiting for one in found] == [1, 2, 3]
    assert [(one.at - found[0].at).total_seconds() for one in found] == [0, 60, 120]
    for lease in leases:
        lease.end()
    await store.close()
