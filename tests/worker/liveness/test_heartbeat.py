"""The heartbeat thread, and what it does when the main event loop fails it."""

from __future__ import annotations

import asyncio
import gc
import logging
import threading
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.lease import LeaseTiming, LockState
from actorjobs._model.run import new_id
from actorjobs._store.execution.workers import Workers
from actorjobs._store.store import Store, open_store
from actorjobs._tasks import run_in_new_loop
from actorjobs._worker.liveness import heartbeat, log_relay, loop_monitor
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.liveness.lock_file import read_lock
from tests.support.waiting import TIMEOUT_SECONDS, until

RUN_ID = new_id()


@pytest.fixture(autouse=True)
def fast_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (heartbeat, loop_monitor):
        monkeypatch.setattr(module, "TICK_SECONDS", 0.005)


@asynccontextmanager
async def beating(
    store: Store, clock: aj.VirtualClock, *, shared: Store | None = None, exit_when_stuck: bool = False
) -> AsyncGenerator[Lease]:
    lease = Lease(clock=clock)
    thread = heartbeat.Heartbeat(
        lease,
        loop_monitor.LoopMonitor(lambda _variables, _name: (RUN_ID, "job")),
        open_store=lambda: open_store(store.url, namespace="default", clock=clock, inline=True),
        shared=shared,
        exit_when_stuck=exit_when_stuck,
    )
    await thread.start()
    try:
        yield lease
    finally:
        await thread.stop()
    assert not thread._thread.is_alive()


def block_until(check: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not check():
        assert time.monotonic() < deadline
        time.sleep(0.001)


@pytest.mark.parametrize("is_broken", [False, True])
async def test_heartbeats_use_the_main_store_unless_it_fails(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch, is_broken: bool
) -> None:
    async def report_an_older_worker(*_args: Any, **_status: Any) -> int:
        if is_broken:
            raise aj.StoreUnavailable("The connection was lost.")
        return 1

    monkeypatch.setattr(LeaseTiming, "retry_delay", TIMEOUT_SECONDS)
    monkeypatch.setattr(store.workers, "heartbeat", report_an_older_worker)
    async with beating(store, clock, shared=store) as lease:
        assert (lease.is_leader, lease.last_error) == (is_broken, None)
        await clock.advance(5)
        await until(lambda: lease.age == 0)
        assert (lease.is_leader, lease.last_error) == (is_broken, None)
    assert await store.workers.list() == []


async def test_blocked_loop_does_not_delay_heartbeats(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LeaseTiming, "retry_delay", 0.01)
    async with beating(store, clock, shared=store) as lease:
        for _ in range(2):
            clock._elapsed += 5
            block_until(lambda: lease.age == 0 and lease.last_error is None)


@pytest.mark.parametrize("is_dedicated", [False, True])
async def test_stuck_loop_names_its_run_and_surrenders_until_it_recovers(
    store: Store,
    clock: aj.VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_dedicated: bool,
) -> None:
    def has_surrendered() -> bool:
        clock._elapsed += 1
        return read_lock(info) is LockState.UNKNOWN

    exits: list[object] = []
    monkeypatch.setattr(heartbeat, "stop_subprocesses", lambda: exits.append("subprocesses"))
    monkeypatch.setattr("actorjobs._worker.liveness.lease.PAUSE_SECONDS", float("inf"))
    async with beating(store, clock, exit_when_stuck=is_dedicated) as lease:
        [info] = await store.workers.list()
        with monkeypatch.context() as stuck:
            stuck.setattr("os._exit", exits.append)
            stuck.setattr(loop_monitor, "STUCK_AFTER_SECONDS", 0.02)
            block_until(lambda: "Abandoning its runs" in caplog.text)
            block_until(has_surrendered)
            assert [worker.blocking_run_id for worker in run_in_new_loop(store.workers.list)] == [RUN_ID]
        assert exits == (["subprocesses", heartbeat.EXIT_STUCK] if is_dedicated else [])
        await until(lambda: lease.claiming_owner)
        assert [worker.blocking_run_id for worker in await store.workers.list()] == [None]


async def test_stalled_log_stops_neither_the_heartbeats_nor_the_exit(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(*_args: Any, **_status: Any) -> int:
        raise aj.StoreUnavailable("The connection was lost.")

    def has_renewed() -> bool:
        clock._elapsed += 0.1
        return lease.last_error is None

    exits: list[int] = []
    caplog.set_level(logging.INFO, "sqlalchemy.engine")
    monkeypatch.setattr(heartbeat, "stop_subprocesses", lambda: None)
    monkeypatch.setattr(loop_monitor, "WARN_AFTER_SECONDS", 0.001)
    assert caplog.handler.lock is not None
    async with beating(store, clock, exit_when_stuck=True) as lease:
        # A log call that blocks the loop holds this lock.
        with monkeypatch.context() as stuck, caplog.handler.lock:
            with monkeypatch.context() as outage:
                outage.setattr(Workers, "heartbeat", fail)
                clock._elapsed += 5
                block_until(lambda: lease.last_error)
            block_until(has_renewed)
            stuck.setattr("os._exit", exits.append)
            stuck.setattr(log_relay, "FLUSH_TIMEOUT", 0)
            stuck.setattr(loop_monitor, "STUCK_AFTER_SECONDS", 0.02)
            block_until(lambda: exits)
        await until(lambda: "Abandoning its runs" in caplog.text)
    assert exits[0] == heartbeat.EXIT_STUCK
    assert "Failed to renew the lease" in caplog.text


async def test_hung_main_store_gets_one_heartbeat_which_is_canceled_at_shutdown(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hang(*_args: Any, **_status: Any) -> asyncio.Future[int]:
        writes.append(asyncio.Future())
        return writes[-1]

    writes: list[asyncio.Future[int]] = []
    monkeypatch.setattr(LeaseTiming, "retry_delay", 0.01)
    monkeypatch.setattr(store.workers, "heartbeat", hang)
    async with beating(store, clock, shared=store) as lease:
        await clock.advance(5)
        await until(lambda: lease.age == 0)
    [write] = writes
    await until(write.cancelled)


async def test_late_error_from_the_main_store_is_not_logged(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail_late(*_args: Any, **_status: Any) -> int:
        await has_started.wait()
        raise aj.StoreUnavailable("The connection was lost.")

    has_started = asyncio.Event()
    monkeypatch.setattr(LeaseTiming, "retry_delay", 0.01)
    monkeypatch.setattr(store.workers, "heartbeat", fail_late)
    async with beating(store, clock, shared=store) as lease:
        has_started.set()
        await clock.advance(5)
        await until(lambda: lease.age == 0)
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_failed_registration_fails_the_start(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def deny(*_args: Any) -> None:
        raise aj.errors.StorePermissionDenied("access denied")

    monkeypatch.setattr(Workers, "register", deny)
    with pytest.raises(aj.errors.StorePermissionDenied):
        await heartbeat.VirtualHeartbeat(Lease(clock=clock), store, clock).start()
    with pytest.raises(aj.errors.StorePermissionDenied):
        async with beating(store, clock):
            pass


async def test_blocked_loop_is_not_mistaken_for_a_paused_process(store: Store, clock: aj.VirtualClock) -> None:
    async with beating(store, clock) as lease:
        clock._elapsed += 1
        block_until(lambda: lease._active_at == clock.monotonic())


@pytest.mark.parametrize("is_shared", [False, True])
async def test_thread_closes_its_store_when_it_is_not_needed(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch, is_shared: bool
) -> None:
    async def record_close(closing: Store) -> None:
        closed.append(closing)
        await close(closing)

    closed: list[Store] = []
    close = Store.close
    monkeypatch.setattr(Store, "close", record_close)
    monkeypatch.setattr(LeaseTiming, "retry_delay", TIMEOUT_SECONDS)
    async with beating(store, clock, shared=store if is_shared else None):
        assert bool(closed) is is_shared
    assert closed
    assert store not in closed


async def test_thread_does_not_keep_the_process_alive(store: Store, clock: aj.VirtualClock) -> None:
    async with beating(store, clock):
        assert {thread.daemon for thread in threading.enumerate() if thread.name == "actorjobs-heartbeat"} == {True}


class ScriptedMonitor:
    """A loop monitor that reports a fixed lag, and that can make a heartbeat fail."""

    def __init__(self) -> None:
        self.is_running = False
        self.ticks = 0
        self.errors: list[Exception] = []

    @property
    def is_stuck(self) -> bool:
        self.ticks += 1
        if self.errors:
            raise self.errors.pop()
        return False

    def start(self) -> None:
        self.is_running = True

    def stop(self) -> None:
        self.is_running = False

    def check(self) -> None: ...

    def take_peak_lag(self) -> float:
        return 1.5


async def test_thread_survives_an_error_and_reports_the_lag_only_when_a_heartbeat_is_due(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monitor = ScriptedMonitor()
    monitor.errors.append(LookupError())
    monkeypatch.setattr(loop_monitor, "LoopMonitor", lambda _find_blocking_run: monitor)
    async with beating(store, clock) as lease:
        await clock.advance(4)
        ticks = monitor.ticks
        await until(lambda: monitor.ticks >= ticks + 2)
        assert (lease.age, monitor.is_running) == (4, True)
        await clock.advance(1)
        await until(lambda: lease.age == 0)
        assert [worker.loop_lag for worker in await store.workers.list()] == [1.5]
    assert not monitor.is_running


async def test_start_gives_up_on_a_store_that_hangs(clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang() -> Store:
        await until(lambda: not monitor.is_running)
        raise aj.StoreUnavailable("The connection timed out.")

    monkeypatch.setattr(heartbeat, "START_TIMEOUT", 0)
    monitor: Any = ScriptedMonitor()
    thread = heartbeat.Heartbeat(Lease(clock=clock), monitor, open_store=hang, shared=None, exit_when_stuck=False)
    with pytest.raises(TimeoutError):
        await thread.start()


def test_relayed_record_is_filtered_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def add_prefix(record: logging.LogRecord) -> bool:
        record.msg = f"[shop] {record.msg}"
        return True

    def log() -> None:
        relay = log_relay.LogRelay()
        relay.start()
        heartbeat.logger.warning("Late")
        relay.stop()

    monkeypatch.setattr(heartbeat.logger, "filters", [add_prefix])
    threading.Thread(target=log).start()
    block_until(lambda: caplog.messages)
    assert caplog.messages == ["[shop] Late"]
