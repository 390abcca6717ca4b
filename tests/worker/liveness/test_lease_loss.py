"""Leases, the heartbeat thread, and the handling of lost leases."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model.claims import ClaimRequest
from actorjobs._model.lease import LeaseTiming, LockState
from actorjobs._model.run import RunState
from actorjobs._store.execution.workers import Workers
from actorjobs._store.reports import WorkerInfo
from actorjobs._store.store import Store, open_store
from actorjobs._worker.liveness import loop_monitor
from actorjobs._worker.liveness.detector import FailureDetector
from actorjobs._worker.liveness.heartbeat import Heartbeat, OpenStore
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.liveness.lock_file import LockFile, boot_id, host_name, lock_directory, read_lock
from actorjobs._worker.maintenance.rescue import Reconciler, rescue
from tests.conftest import MakeRuntime
from tests.store.conformance.support import claim_new_run
from tests.support.services import core_on
from tests.support.waiting import TIMEOUT_SECONDS, until


class Work(BaseModel):
    seconds: float = 0.0


class ManualClock(aj.SystemClock):
    """The system clock, with a monotonic time that the test sets."""

    def __init__(self) -> None:
        self.at = 100.0

    def monotonic(self) -> float:
        return self.at


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    store = await open_store(f"sqlite:///{tmp_path}/runs.db", namespace="default", clock=aj.SystemClock())
    await store.open()
    yield store
    await store.close()


async def test_stale_lease_prevents_claims(store: Store) -> None:
    clock = ManualClock()
    lease = Lease(clock=clock)
    assert lease.claiming_owner is None
    await lease.acquire(store)
    assert lease.claiming_owner == lease.owner is not None
    clock.at += 7.9
    assert lease.claiming_owner is not None
    clock.at += 0.2
    assert lease.claiming_owner is None
    await lease.renew(store)
    assert lease.claiming_owner is not None
    await lease.release(store)


@pytest.mark.parametrize("is_over_memory", [False, True])
async def test_new_lease_reports_draining_unless_over_memory(store: Store, is_over_memory: bool) -> None:
    lease = Lease(clock=aj.SystemClock())
    lease.drain(is_over_memory=is_over_memory)
    lease.drain()
    await lease.acquire(store)
    assert [worker.is_draining for worker in await store.workers.list()] == [not is_over_memory]
    await lease.release(store)


def new_heartbeat(open_store: OpenStore) -> Heartbeat:
    monitor = loop_monitor.LoopMonitor(lambda _variables, _name: None)
    return Heartbeat(Lease(clock=aj.SystemClock()), monitor, open_store=open_store, shared=None, exit_when_stuck=False)


async def open_test_store(url: object) -> Store:
    store = await open_store(str(url), namespace="default", clock=aj.SystemClock())
    await store.open()
    return store


async def test_startup_error_is_raised_after_the_thread_has_exited() -> None:
    async def deny() -> Store:
        raise aj.errors.StorePermissionDenied("access denied")

    lease_heartbeat = new_heartbeat(deny)
    # Block the loop, so that the error arrives after the thread has exited.
    asyncio.get_running_loop().call_soon(time.sleep, 0.3)
    with pytest.raises(aj.errors.StorePermissionDenied, match="access denied"):
        await lease_heartbeat.start()
    assert not lease_heartbeat._thread.is_alive()


async def test_thread_exits_when_startup_is_canceled(
    store: Store, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    threads: list[Thread] = []
    monkeypatch.setattr(Thread, "start", lambda thread: threads.append(thread))
    lease_heartbeat = new_heartbeat(lambda: open_test_store(store.url))
    starting = asyncio.ensure_future(lease_heartbeat.start())
    await asyncio.sleep(0)
    monkeypatch.undo()
    monkeypatch.setattr(Thread, "join", lambda _self, _timeout=None: None)  # The thread has not started yet.
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    monkeypatch.undo()
    [thread] = threads
    thread.start()
    await asyncio.to_thread(thread.join, 10.0)
    assert not thread.is_alive()
    assert lease_heartbeat._monitor._timer.cancelled()
    assert "failed to shut down" not in caplog.text


async def test_unlocked_file_proves_death_but_a_missing_file_does_not() -> None:
    lock = LockFile("tests-owner-1")
    worker = WorkerInfo(id="tests-owner-1", host=host_name(), boot_id=boot_id(), pid=1, lock_path=str(lock.path))
    assert read_lock(worker) is LockState.HELD
    copy = lock.path.with_suffix(".copy")
    copy.write_text("")
    assert read_lock(replace(worker, lock_path=str(copy))) is LockState.RELEASED
    assert read_lock(replace(worker, lock_path=str(copy), boot_id="another boot")) is LockState.UNKNOWN
    assert read_lock(replace(worker, lock_path=str(copy), host="elsewhere")) is LockState.UNKNOWN
    copy.unlink()
    lock.release()
    assert read_lock(worker) is LockState.UNKNOWN


@pytest.mark.slow
async def test_forked_process_does_not_keep_a_dead_worker_alive() -> None:
    script = """
import os, time
from actorjobs._worker.liveness.lock_file import LockFile
lock = LockFile("tests-owner-5")
if os.fork() == 0:
    time.sleep(3600)
os._exit(0)
"""
    path = lock_directory() / "tests-owner-5.lock"
    worker = WorkerInfo(id=path.stem, host=host_name(), boot_id=boot_id(), pid=1, lock_path=str(path))
    process = await asyncio.create_subprocess_exec(sys.executable, "-W", "ignore", "-c", script, start_new_session=True)
    try:
        await process.wait()
        await until(
            lambda: read_lock(worker) is LockState.RELEASED
        )  # The fork needs a moment to close its copy of the lock.
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        path.unlink()


async def test_only_the_lock_file_of_a_dead_worker_is_deleted(store: Store, tmp_path: Path) -> None:
    stale = lock_directory() / "tests-owner-2.lock"
    elsewhere = tmp_path / "tests-owner-3.lock"
    alive = LockFile("tests-owner-4")
    for path in (stale, elsewhere, alive.path):
        path.touch()
        await store.workers.register(
            WorkerInfo(id=path.stem, host=host_name(), boot_id=boot_id(), pid=1, lock_path=str(path)),
        )
    try:
        await rescue(core_on(store), FailureDetector(store, Lease(clock=aj.SystemClock()), aj.SystemClock()))
        assert not stale.exists()
        assert elsewhere.exists()
        assert alive.path.exists()
        assert {worker.id: worker.is_dead for worker in await store.workers.list()} == {
            stale.stem: True,
            elsewhere.stem: True,
            alive.path.stem: False,
        }
    finally:
        alive.release()


async def test_follower_detects_a_dead_worker_on_its_host(store: Store) -> None:
    lease = Lease(clock=aj.SystemClock())
    lock_file = lock_directory() / "tests-owner-6.lock"
    lease._rank = 3
    detector = FailureDetector(store, lease, aj.SystemClock())
    for name, lock_path in (("tests-owner-6", str(lock_file)), ("elsewhere", "")):
        await store.workers.register(
            WorkerInfo(id=name, host=host_name(), boot_id=boot_id(), pid=1, lock_path=lock_path),
        )
    run_id = (await claim_new_run(store, "tests-owner-6")).run_id
    alive = LockFile("tests-owner-7")
    try:
        assert not await rescue(core_on(store), detector)
        assert (await store.runs.get(run_id)).state is RunState.RUNNING
        lock_file.touch()
        await rescue(core_on(store), detector)
        assert (await store.runs.get(run_id)).state is RunState.RETRYING
        assert not lock_file.exists()
        assert {worker.id: worker.is_dead for worker in await store.workers.list()} == {
            "tests-owner-6": True,
            "elsewhere": False,
        }
    finally:
        alive.release()


@pytest.mark.parametrize(("setting", "lost_attempts"), [("true", 1), ("false", 0)])
async def test_counting_lost_attempts_can_be_disabled(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str, lost_attempts: int
) -> None:
    monkeypatch.setenv("ACTORJOBS_COUNT_LOST_ATTEMPTS", setting)
    await store.workers.register(WorkerInfo(id="gone", host="other", boot_id="other", pid=1, lock_path=""))
    run_id = (await claim_new_run(store, "gone")).run_id
    await store.workers.declare_dead(await store.workers.list())
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db")
    async with runtime.client():
        await runtime.diagnose(repair=True)
    run = await store.runs.get(run_id)
    assert (run.state, run.lost_attempts) == (RunState.RETRYING, lost_attempts)


async def test_job_that_blocks_the_loop_is_logged_and_keeps_its_lease(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(loop_monitor, "WARN_AFTER_SECONDS", 0.3)
    monkeypatch.setattr(LeaseTiming, "heartbeat_interval", 0.2)
    lags: list[float] = []

    send = Workers.heartbeat
    is_blocking = threading.Event()
    lag_reported = threading.Event()

    async def record_heartbeat(workers: Workers, owner: str, *, loop_lag: float, **status: Any) -> object:
        lags.append(loop_lag)
        if is_blocking.is_set() and loop_lag > 0.5 and "test:block" in caplog.text:
            lag_reported.set()
        return await send(workers, owner, loop_lag=loop_lag, **status)

    monkeypatch.setattr(Workers, "heartbeat", record_heartbeat)

    @aj.job("test:block")
    async def block() -> str:
        async def deep_inside() -> None:
            is_blocking.set()
            lag_reported.wait(TIMEOUT_SECONDS)

        await asyncio.create_task(deep_inside())
        return "done"

    with caplog.at_level(logging.WARNING, "actorjobs.worker"):
        async with make_runtime(block) as runtime:
            before = await runtime.store.workers.list()
            handle = await block.dispatch()
            assert await handle.result(timeout=60) == "done"
            after = await runtime.store.workers.list()
            run = await handle.run()
    warnings = [record.getMessage() for record in caplog.records if "blocked the event loop" in record.getMessage()]
    # On a slow machine, other code may block the loop too.
    warning = next(warning for warning in warnings if handle.id in warning)
    assert "test:block" in warning
    assert "lag_reported.wait(TIMEOUT_SECONDS)" in warning
    assert [worker.id for worker in before] == [worker.id for worker in after] == [run.claimed_by]
    assert max(lags) > 0.5
    assert run.attempt == 1


@pytest.mark.slow
async def test_zombie_is_canceled_and_its_result_is_dropped(make_runtime: MakeRuntime) -> None:
    reasons: list[aj.CancelReason | None] = []
    started = asyncio.Event()

    @aj.job("test:zombie")
    async def zombie(payload: Work, ctx: aj.JobContext) -> int:
        if ctx.attempt > 1:
            return ctx.attempt
        started.set()
        try:
            await asyncio.sleep(30)
        finally:
            reasons.append(ctx.cancel_reason)
        return 0

    async with make_runtime(zombie) as runtime:
        handle = await zombie.dispatch(Work())
        await started.wait()
        workers = runtime.store.workers
        dead: list[str] = []
        while not dead:  # A heartbeat between the two calls keeps the worker alive.
            dead = list(await workers.declare_dead(await workers.list()))
        assert await handle.result(timeout=60) == 2
        outcomes = [attempt.outcome for attempt in await runtime.runs.attempts(handle.id)]
        run = await handle.run()
    assert reasons == [aj.CancelReason.LOST]
    # The rescuer and the canceled handler race to record the first outcome.
    assert outcomes in (
        [aj.types.Outcome.LOST, aj.types.Outcome.SUCCEEDED],
        [aj.types.Outcome.INTERRUPTED, aj.types.Outcome.SUCCEEDED],
    )
    assert run.claimed_by not in dead
    assert run.result == 2


async def test_orphaned_claims_are_released(make_runtime: MakeRuntime, store: Store) -> None:
    @aj.job("test:orphan")
    async def orphan(payload: Work) -> None: ...

    runtime = make_runtime(orphan)
    async with runtime.client():
        handle = await orphan.dispatch(Work())
    clock = ManualClock()
    lease = Lease(clock=clock)
    await lease.acquire(store)
    assert lease.owner is not None
    [result] = await store.attempts.claim_due(
        [ClaimRequest(queue="default", jobs={"test:orphan": 1}, limit=1)], lease.owner
    )
    assert len(result.claims) == 1
    reconciler = Reconciler(core_on(store, clock), lease)
    canceled: list[str] = []
    await reconciler.reconcile(lambda: {handle.id: 1, "unknown": 3}, canceled.append)
    assert canceled == ["unknown"]
    for _ in range(2):
        await reconciler.reconcile(dict, canceled.append)
        assert (await store.runs.get(handle.id)).state is aj.RunState.RUNNING
        clock.at += 6
    await reconciler.reconcile(dict, canceled.append)
    run = await store.runs.get(handle.id)
    assert (run.state, run.failures) == (aj.RunState.QUEUED, 0)
    await lease.release(store)
