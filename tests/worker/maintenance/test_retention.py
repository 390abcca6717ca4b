"""Retention and backlog history, which only the oldest worker maintains."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from actorjobs import _tasks
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import RunFilter, RunState
from actorjobs._runtime.internals import get_store
from actorjobs._store.retention import Retention
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock, VirtualClock
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.maintenance import retention
from actorjobs._worker.maintenance.statistics import BacklogRecorder
from actorjobs._worker.maintenance.task import Maintenance
from actorjobs.errors import StoreUnavailable
from tests.conftest import MakeRuntime
from tests.store.conformance.support import cancel_run, envelope, insert_runs
from tests.support.services import core_on
from tests.support.waiting import until

KEEP: dict[RunState, float | None] = dict.fromkeys(TERMINAL, 60.0)


@pytest.mark.slow
async def test_only_the_oldest_active_worker_deletes_old_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "ONE_WRITER_PURGE_LIMIT", 2)
    clock = VirtualClock()
    store = await open_store(f"sqlite:///{tmp_path}/jobs.db", namespace="default", clock=clock)
    await store.open()
    leases: list[Lease] = []
    for _ in range(3):
        leases.append(Lease(clock=clock))
        await leases[-1].acquire(store)
        await clock.advance(1)
        await leases[-1].renew(store)
    for run_id in await insert_runs(store, *(envelope() for _ in range(5))):
        await cancel_run(store, run_id)
    await clock.advance(61)

    async def remaining_after(lease: Lease) -> int:
        services = core_on(store, clock)
        maintenance = Maintenance(services, lease)
        maintenance.add(retention.retention_task(services, KEEP))
        await clock.advance(retention.VIRTUAL_RETENTION_INTERVAL)
        await maintenance.catch_up(lambda: None)
        return (await store.runs.count_by_state(RunFilter()))[RunState.CANCELED]

    assert await remaining_after(leases[1]) == 5
    await store.workers.declare_dead([(await store.workers.list())[0]])
    for lease in leases[1:]:
        await lease.renew(store)
    assert await remaining_after(leases[2]) == 5
    assert await remaining_after(leases[1]) == 0
    for lease in leases:
        await lease.release(store)
    await store.close()


async def test_one_worker_records_the_backlog_once_a_minute(tmp_path: Path) -> None:
    clock = VirtualClock()
    store = await open_store(f"sqlite:///{tmp_path}/jobs.db", namespace="default", clock=clock)
    await store.open()
    start = await store.now()
    leases = [Lease(clock=clock) for _ in range(2)]
    services = core_on(store, clock)
    recorder = BacklogRecorder(services)
    follower = Maintenance(services, leases[1])
    follower.add(BacklogRecorder(services).task)
    for lease in leases:
        await lease.acquire(store)
        await clock.advance(1)
        await lease.renew(store)
    for minute in range(3):
        await insert_runs(store, envelope(), envelope(delay=3600))
        await follower.catch_up(lambda: None)
        assert len(await store.statistics.waiting(start)) == 2 * minute
        pause = await recorder.write()
        assert await recorder.write() == pause  # It is too early to count again.
        # One sample for the queue and one for the total.
        assert len(await store.statistics.waiting(start)) == 2 * (minute + 1)
        await clock.advance(pause)
    samples = [sample for sample in await store.statistics.waiting(start) if not sample.queue]
    assert [sample.waiting for sample in samples] == [1, 2, 3]
    assert [(sample.at - samples[0].at).total_seconds() for sample in samples] == [0, 60, 120]
    for lease in leases:
        await lease.release(store)
    await store.close()


async def test_failing_sweep_keeps_its_error_while_the_worker_leads(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_args: object) -> None:
        raise StoreUnavailable("A foreign key refers to the run.")

    async def call_again() -> None:
        calls = periodic.calls
        periodic.run_soon()
        await until(lambda: periodic.calls > calls)

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(_tasks, "MAX_BACKOFF", 3600.0)
    monkeypatch.setattr(Retention, "_delete_runs", refuse)
    async with make_runtime().client() as runtime, AsyncExitStack() as stack:
        store = get_store(runtime)
        await cancel_run(store, *await insert_runs(store, envelope()))
        lease = Lease(clock=SystemClock())
        services = core_on(store, SystemClock())
        maintenance = Maintenance(services, lease)
        maintenance.add(retention.retention_task(services, dict.fromkeys(TERMINAL, -1.0)))
        periodic = maintenance.periodics["retention"]
        maintenance.start(stack)
        await until(lambda: maintenance.errors)
        await call_again()
        assert "A foreign key" in maintenance.errors["retention"]
        assert (periodic.failures, "recovered" in caplog.text) == (1, False)
        lease._rank = 1
        await call_again()
        assert maintenance.errors == {}


async def test_interrupted_sweep_is_retried_before_the_next_interval(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    def disconnect(*_args: object) -> None:
        raise StoreUnavailable("The connection was closed.")

    monkeypatch.setattr(retention, "RETENTION_INTERVAL", 3600.0)
    monkeypatch.setattr(_tasks, "MAX_BACKOFF", 0.01)
    async with make_runtime().client() as runtime, AsyncExitStack() as stack:
        store = get_store(runtime)
        await cancel_run(store, *await insert_runs(store, envelope()))
        services = core_on(store, SystemClock())
        maintenance = Maintenance(services, Lease(clock=SystemClock()))
        maintenance.add(retention.retention_task(services, dict.fromkeys(TERMINAL, -1.0)))
        with monkeypatch.context() as fault:
            fault.setattr(Retention, "_delete_runs", disconnect)
            maintenance.start(stack)
            await until(lambda: maintenance.errors)
        await until(lambda: not maintenance.errors)
        assert (await store.runs.list(RunFilter(), limit=1, cursor=None)).runs == []
