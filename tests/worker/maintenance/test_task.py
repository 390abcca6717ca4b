"""Test the scheduling of maintenance tasks on both clocks."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

import pytest

from actorjobs._store.store import open_store
from actorjobs._support.clock import Clock, SystemClock, VirtualClock
from actorjobs._worker.liveness.lease import MAX_LEADERS, Lease
from actorjobs._worker.maintenance.task import Maintenance, MaintenanceTask
from tests.support.services import core_on
from tests.support.waiting import until


class Recorder:
    """Creates tasks that record their runs and return preset results."""

    def __init__(self) -> None:
        self.runs: list[str] = []

    def task(self, name: str, *results: bool | float, **options: Any) -> MaintenanceTask:
        remaining = iter(results)

        async def run() -> bool | float | None:
            self.runs.append(name)
            return next(remaining, None)

        return MaintenanceTask(name=name, interval=3600, run=run, **options)


async def new_maintenance(url: str, stack: AsyncExitStack, clock: Clock, *, older_workers: int = 0) -> Maintenance:
    store = await open_store(url, namespace="default", clock=clock)
    stack.push_async_callback(store.close)
    lease = Lease(clock=clock)
    lease._rank = older_workers
    return Maintenance(core_on(store, clock), lease)


@pytest.mark.parametrize(
    ("older_workers", "expected"),
    [(0, ["all", "leader", "on demand"]), (1, ["all", "on demand"]), (MAX_LEADERS, ["all"])],
)
async def test_the_rank_of_a_worker_selects_its_tasks(sqlite_url: str, older_workers: int, expected: list[str]) -> None:
    recorder = Recorder()
    async with AsyncExitStack() as stack:
        maintenance = await new_maintenance(sqlite_url, stack, SystemClock(), older_workers=older_workers)
        maintenance.add(
            recorder.task("all"), recorder.task("leader", leader_only=True), recorder.task("on demand", on_demand=True)
        )
        maintenance.start(stack)
        await until(lambda: all(periodic.calls for periodic in maintenance.periodics.values()))
    assert sorted(recorder.runs) == expected


async def test_an_on_demand_task_waits_for_the_poll(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.maintenance.task.FALLBACK_INTERVAL", 3600)
    recorder = Recorder()
    async with AsyncExitStack() as stack:
        maintenance = await new_maintenance(sqlite_url, stack, SystemClock())
        maintenance.add(recorder.task("expiry", on_demand=True))
        maintenance.start(stack)
        periodic = maintenance.periodics["expiry"]
        await until(lambda: periodic.calls == 1)
        maintenance.reported = {"other"}
        maintenance.run_soon("expiry")
        await until(lambda: periodic.calls == 2)
        assert len(recorder.runs) == 1
        maintenance.reported = {"expiry"}
        maintenance.run_soon("expiry")
        await until(lambda: periodic.calls == 3)
        assert len(recorder.runs) == 2


async def test_virtual_clock_runs_the_same_tasks(sqlite_url: str) -> None:
    recorder = Recorder()
    clock = VirtualClock()
    stop_times: list[float] = []
    async with AsyncExitStack() as stack:
        maintenance = await new_maintenance(sqlite_url, stack, clock)
        maintenance.add(
            recorder.task("skipped"),
            recorder.task("ticks", True, 40.0, virtual_interval=0, stops_virtual_clock=True),
            recorder.task("rare", virtual_interval=300),
        )
        start = clock.monotonic()
        await maintenance.catch_up(lambda: stop_times.append(clock.monotonic() - start))
        assert recorder.runs == ["ticks", "ticks"]
        await clock.advance(300)
        assert stop_times == [pytest.approx(40, abs=0.01)]
        await maintenance.catch_up(lambda: None)
        assert recorder.runs[2:] == ["ticks", "rare"]
