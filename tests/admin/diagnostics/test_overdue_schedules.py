"""Tests for overdue schedules in `doctor` and in metrics."""

from __future__ import annotations

from datetime import timedelta

import pytest

import actorjobs as aj
from actorjobs._store.schedules import build_declaration
from tests.conftest import MakeRuntime
from tests.store.databases import write_schedule
from tests.telemetry.support.measured import Measured


@aj.job("test:report")
async def report() -> None: ...


@pytest.mark.slow
async def test_doctor_reports_only_overdue_schedules(every_url: str, make_runtime: MakeRuntime) -> None:
    async with make_runtime(report, store=every_url).client() as runtime:
        store = runtime.store
        now = await runtime.store.now()
        past = now - timedelta(minutes=7)
        future = now + timedelta(hours=1)
        for name, due_at in {"late": past, "held": future}.items():
            await runtime.schedules.put(aj.Schedule(name, job=report, every=3600))
            await write_schedule(store, name, next_at=past, due_at=due_at)
        await runtime.schedules.put(aj.Schedule("paused", job=report, every=3600))
        await write_schedule(store, "paused", next_at=past, due_at=past, last_error="its time zone is unknown")
        await runtime.schedules.pause("paused")
        [finding] = [finding for finding in await runtime.diagnose() if "overdue" in finding.message]
        assert (finding.check, finding.level) == ("workers", "error")
        _, effect = finding.message.splitlines()
        assert effect.startswith("schedules: late is overdue by ")

        await write_schedule(store, "held", last_error="its time zone is unknown")
        assert {*await store.schedules.overdue()} == {"late", "held"}


@pytest.mark.slow
async def test_worker_reports_an_overdue_schedule_of_another_application(make_runtime: MakeRuntime) -> None:
    @aj.job("other:report", queue="other")
    async def other() -> None: ...

    measured = Measured()
    async with make_runtime(meter_provider=measured.provider).client() as runtime:
        await runtime.store.schedules.declare(build_declaration([aj.Schedule("late", job=other, every=3600)]))
        past = await runtime.store.now() - timedelta(minutes=7)
        await write_schedule(runtime.store, "late", next_at=past, due_at=past)
    async with make_runtime(report, meter_provider=measured.provider):
        await measured.until(lambda: measured.total("actorjobs.schedule.overdue") >= 420)


@pytest.mark.slow
async def test_schedules_outside_their_bounds_are_healthy(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    abandoned = aj.Schedule("abandoned", job=report, every=60, end_at=clock.now() + timedelta(hours=1))
    upcoming = aj.Schedule("upcoming", job=report, every=60, start_at=clock.now() + timedelta(days=1))
    async with make_runtime(report, clock=clock).client() as runtime:
        await runtime.store.schedules.declare(build_declaration([abandoned]))
        await runtime.schedules.put(upcoming)
        await runtime.schedules.put(aj.Schedule("ended", job=report, every=60, end_at=clock.now()))
        await clock.advance(hours=2)
        [finding] = [finding for finding in await runtime.diagnose() if finding.check == "schedules"]
        assert (finding.level, finding.message) == ("ok", "3 schedules (0 paused, 2 ended)")
        assert await runtime.store.schedules.overdue() == {}
        assert [source for source, _ in await runtime.store.jobs.list_future_runs()] == ["schedule upcoming"]
