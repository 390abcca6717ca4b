"""The heartbeat thread, and what it does when the main event loop fails it."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.lease import LockState
from actorjobs._model.run import new_id
from actorjobs._store import Store, open_store
from actorjobs._support.lease import LeaseTiming
from actorjobs._tasks import run_in_new_loop
from actorjobs._worker.recovery import heartbeat, loop_monitor
from actorjobs._worker.recovery.lease import Lease
from actorjobs._worker.recovery.lock_file import read_lock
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
    monkeypatch.setattr("actorjobs._worker.recovery.lease.PAUSE_SECONDS", float("inf"))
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
