"""Workers dispatch each scheduled run on time and exactly once."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel
from sqlalchemy import text

import actorjobs as aj
from tests.conftest import MakeRuntime

NEW_YEAR = datetime(2027, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)


class Report(BaseModel):
    kind: str = "sales"


class Recorder:
    """A job that records the scheduled time and start time of each run."""

    def __init__(self, clock: aj.types.Clock, seconds: float = 0.0) -> None:
        self.ticks: list[datetime] = []
        self.started: list[datetime] = []
        self.runs: list[tuple[str, str]] = []

        @aj.job("test:report")
        async def report(payload: Report, ctx: aj.JobContext) -> None:
            self.ticks.append(datetime.fromisoformat(ctx.meta["tick"]))
            self.started.append(clock.now())
            self.runs.append((ctx.meta["schedule"], ctx.meta["tick"]))
            await clock.sleep(seconds)

        self.job = report


@pytest.mark.slow
async def test_a_virtual_clock_ticks_schedules_before_it_expires_runs(make_runtime: MakeRuntime) -> None:
    @aj.job("test:expiring", queue="paused", expires_in=60)
    async def expiring() -> None: ...

    clock = aj.VirtualClock()
    schedule = aj.Schedule("minutely", job=expiring, every=60, overlap="skip")
    async with make_runtime(expiring, clock=clock, schedules=[schedule]) as runtime:
        await runtime.queues.pause("paused")
        await clock.settle()
        for _ in range(6):
            await clock.advance(60)
        [info] = await runtime.schedules.list()
        assert (len((await runtime.runs.list()).runs), info.missed) == (3, 3)


async def test_missed_ticks_are_observed(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    job = Recorder(clock).job
    envelope = job.envelope(Report(), tenant="acme")
    seen: list[aj.types.Observation] = []
    async with make_runtime(job, clock=clock).client() as client:
        for name in ("late", "changed"):
            await client.schedules.put(aj.Schedule(name, job=envelope, every=3600))
    await clock.advance(hours=3.5)
    changed = aj.Schedule("changed", job=envelope, cron="@yearly")
    async with make_runtime(job, clock=clock, schedules=[changed], observers=[seen.append]):
        await clock.settle()
    assert [(item.job, item.tenant, item.detail) for item in seen if item.event == "schedule_missed"] == [
        ("test:report", "acme", {"schedule": "changed", "missed": 3}),
        ("test:report", "acme", {"schedule": "late", "missed": 2}),
    ]


@pytest.mark.slow
async def test_virtual_clock_fast_forwards_month_of_daily_runs(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(datetime(2027, 3, 1, tzinfo=UTC))
    recorder = Recorder(clock)
    daily = aj.Schedule("reports:daily", job=recorder.job, payload=Report(), cron="30 2 * * *", tz="Europe/Berlin")
    async with make_runtime(recorder.job, clock=clock, schedules=[daily]):
        await clock.advance(days=30)
    assert len(recorder.ticks) == 30
    latest = ("2027-03-28T01:00Z", "2027-03-29T00:30Z", "2027-03-30T00:30Z")
    assert recorder.ticks[-3:] == [datetime.fromisoformat(at) for at in latest]
    assert max(at - tick for at, tick in zip(recorder.started, recorder.ticks, strict=True)) < timedelta(seconds=1)


async def test_schedules_are_created_and_managed_at_runtime(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    recorder = Recorder(clock)
    events: list[str] = []
    async with make_runtime(recorder.job, clock=clock, observers=[lambda seen: events.append(seen.event)]) as runtime:
        created = await runtime.schedules.put(aj.Schedule("often", job=recorder.job, payload=Report(), every=600))
        assert (created.job, created.payload, created.next_at) == (
            "test:report",
            {"kind": "sales"},
            NEW_YEAR.replace(minute=10),
        )
        await clock.advance(minutes=25)
        await runtime.schedules.pause("often", reason="enough")
        await clock.advance(minutes=60)
        assert len(recorder.ticks) == events.count("accepted") == 2
        manual_run = await runtime.schedules.run_now("often")
        assert await manual_run.result() is None
        assert (await runtime.schedules.get("often")).last_run == manual_run.id
        await runtime.schedules.resume("often")
        await clock.advance(minutes=5)
        assert recorder.ticks[2:] == [clock.now() - timedelta(minutes=5), clock.now()]
        await runtime.schedules.delete("often")
        await clock.advance(days=1)
        assert len(recorder.ticks) == 4
        with pytest.raises(aj.errors.UnknownSchedule):
            await runtime.schedules.run_now("often")


@pytest.mark.slow
async def test_a_declared_schedule_ticks_only_where_it_is_declared(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    recorder = Recorder(clock)
    hourly = aj.Schedule("hourly", job=recorder.job, payload=Report(), every=3600)
    async with make_runtime(recorder.job, clock=clock, schedules=[hourly]):
        await clock.advance(hours=2)
    async with make_runtime(recorder.job, clock=clock) as runtime:
        await clock.advance(hours=2)
        assert len(recorder.ticks) == 2
        assert [info.name for info in await runtime.schedules.list()] == ["hourly"]
    async with make_runtime(recorder.job, clock=clock, schedules=[hourly]):
        await clock.advance(minutes=1)
    assert recorder.ticks == [NEW_YEAR + timedelta(hours=hour) for hour in (1, 2, 4)]  # The missed tick and the latest.


async def test_each_tick_creates_one_run_across_workers(make_runtime: MakeRuntime, postgres_url: str) -> None:
    recorder = Recorder(aj.SystemClock())
    schedules = [aj.Schedule(f"s-{number}", job=recorder.job, payload=Report(), every=1) for number in range(5)]
    runtimes = [make_runtime(recorder.job, store=postgres_url, schedules=schedules) for _ in range(3)]
    async with asyncio.timeout(60):
        async with runtimes[0], runtimes[1], runtimes[2]:
            while len(recorder.runs) < 20:
                await asyncio.sleep(0.05)
    assert len(set(recorder.runs)) == len(recorder.runs)


async def test_schedule_rejected_by_database_does_not_block_others(
    make_runtime: MakeRuntime, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    recorder = Recorder(clock)
    schedules = [aj.Schedule(name, job=recorder.job, payload=Report(kind=name), every=60) for name in "abcde"]
    async with make_runtime(recorder.job, store=sqlite_url, clock=clock, schedules=schedules) as runtime:
        trigger = "BEFORE INSERT ON actorjobs_runs WHEN NEW.payload LIKE '%\"c\"%' BEGIN SELECT RAISE(ABORT, 'no'); END"
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text(f"CREATE TRIGGER reject {trigger}"))
        await clock.advance(minutes=3)
        errors = {info.name: info.last_error for info in await runtime.schedules.list() if info.last_error}
        assert list(errors) == ["c"]
        assert len(recorder.ticks) == 12
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("DROP TRIGGER reject"))
        await clock.advance(minutes=1)
        assert (await runtime.schedules.get("c")).last_error is None
    assert len([record for record in caplog.records if "Schedule c failed to dispatch its run" in record.message]) == 1


async def test_policy_controls_access_to_schedules(make_runtime: MakeRuntime) -> None:
    class OwnTenant:
        def allows(self, access: aj.types.Access) -> bool:
            return access.tenant == access.caller

    clock = aj.VirtualClock(NEW_YEAR)
    recorder = Recorder(clock)

    def schedule(**options: Any) -> aj.Schedule:
        return aj.Schedule("acme:daily", job=recorder.job.options(**options), payload=Report(), cron="@daily")

    async with make_runtime(recorder.job, clock=clock, policy=OwnTenant()) as runtime:
        with aj.tenant("acme"):
            await runtime.schedules.put(schedule())
            assert len(await runtime.schedules.list()) == 1
        with aj.tenant("other"):
            assert await runtime.schedules.list() == []
            for denied in (
                runtime.schedules.put(schedule(tenant="acme")),
                runtime.schedules.get("acme:daily"),
                runtime.schedules.pause("acme:daily"),
                runtime.schedules.resume("acme:daily"),
                runtime.schedules.run_now("acme:daily"),
                runtime.schedules.delete("acme:daily"),
            ):
                with pytest.raises(aj.errors.PolicyDenied):
                    await denied
        await clock.advance(days=1)
        assert len(recorder.ticks) == 1


async def test_newest_version_wins_while_it_is_running(make_runtime: MakeRuntime) -> None:
    recorder = Recorder(aj.SystemClock())

    def deploy(hour: int) -> aj.Runtime:
        daily = aj.Schedule("daily", job=recorder.job, payload=Report(kind=f"{hour}"), cron=f"0 {hour} * * *")
        return make_runtime(recorder.job, schedules=[daily])

    async with deploy(7) as oldest, deploy(9) as newer:
        async with deploy(7):  # Another old worker starts during the rollout.
            pass
        await oldest.close()
        assert (await newer.schedules.get("daily")).cron == "0 9 * * *"
    async with deploy(7) as again:  # The new version was rolled back.
        info = await again.schedules.get("daily")
        assert (info.cron, info.payload) == ("0 7 * * *", {"kind": "7"})


async def test_tenant_cannot_replace_schedule_of_another_tenant(sqlite_url: str) -> None:
    recorder = Recorder(aj.SystemClock())

    def digest() -> aj.Schedule:
        return aj.Schedule("digest", job=recorder.job, payload=Report(), every=600)

    async with aj.Runtime(store=sqlite_url, jobs=[recorder.job]).client() as runtime:
        for _ in range(2):
            with aj.tenant("acme"):
                assert (await runtime.schedules.put(digest())).tenant == "acme"
        with aj.tenant("globex"), pytest.raises(aj.InvalidOption, match="Choose another name, such as digest:globex"):
            await runtime.schedules.put(digest())
        assert (await runtime.schedules.get("digest")).tenant == "acme"


@pytest.mark.slow
@pytest.mark.parametrize("timing", [{"every": 3600}, {"cron": "0 * * * *", "tz": "Europe/Berlin"}])
async def test_start_is_inclusive_and_end_is_exclusive(make_runtime: MakeRuntime, timing: dict[str, Any]) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    recorder = Recorder(clock)
    start = (NEW_YEAR + 2 * HOUR).astimezone(ZoneInfo("Europe/Berlin"))
    job = recorder.job.options(delay=2 * HOUR)  # The bounds apply to the tick, not to the start of its run.
    schedule = aj.Schedule("sale", job=job, payload=Report(), start_at=start, end_at=start + 2 * HOUR, **timing)
    for _ in range(2):  # A restart does not revive the schedule.
        async with make_runtime(recorder.job, clock=clock, schedules=[schedule]) as runtime:
            await clock.advance(hours=8)
            info = await runtime.schedules.get("sale")
            assert (info.state, info.next_at, info.missed) == (aj.admin.ScheduleState.ENDED, None, 0)
    assert recorder.ticks == [start, start + HOUR]


@pytest.mark.parametrize("jitter", [0, 5])
async def test_expiry_counts_from_the_tick(make_runtime: MakeRuntime, jitter: float) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    job = Recorder(clock).job
    envelope = job.envelope(Report(), expires_in=HOUR)
    async with make_runtime(job, clock=clock).client() as client:
        await client.schedules.put(aj.Schedule("hourly", job=envelope, every=HOUR, misfire="all", jitter=jitter))
        await client.queues.pause(envelope.queue)
    await clock.advance(hours=3.5)
    async with make_runtime(job, clock=clock) as runtime:
        await clock.settle()
        [run] = (await runtime.runs.list()).runs
        assert run.expires_at is not None
        assert 0 <= (run.expires_at - (NEW_YEAR + 4 * HOUR)).total_seconds() <= jitter
        assert (await runtime.schedules.get("hourly")).missed == 2


@aj.job("test:slow-at-one")
async def slow_at_one(ctx: aj.DurableContext) -> None:
    if datetime.fromisoformat(ctx.meta["tick"]).hour == 1:
        await ctx.sleep("slow supplier", 1.5 * HOUR)


@pytest.mark.slow
async def test_a_virtual_clock_keeps_ticking_after_a_tick_has_waited(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    schedule = aj.Schedule("hourly", job=slow_at_one, every=HOUR, overlap="queue")
    async with make_runtime(slow_at_one, clock=clock, schedules=[schedule]) as runtime:
        await clock.advance(hours=5.5)
        runs = (await runtime.runs.list()).runs
    assert sorted(datetime.fromisoformat(run.meta["tick"]).hour for run in runs) == [1, 2, 3, 4, 5]


async def test_pause_counts_waiting_ticks_as_missed(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR + 0.9 * HOUR)
    seen: list[aj.types.Observation] = []
    schedule = aj.Schedule("often", job=slow_at_one.options(tenant="acme"), every=600, overlap="queue", misfire="all")
    async with make_runtime(slow_at_one, clock=clock, schedules=[schedule], observers=[seen.append]) as runtime:
        await clock.advance(minutes=50)
        for _ in range(2):
            assert (await runtime.schedules.pause("often")).missed == 4
        await clock.settle()
    missed = [(item.tenant, item.detail) for item in seen if item.event == "schedule_missed"]
    assert missed == [("acme", {"schedule": "often", "missed": 4})]


async def test_run_now_takes_the_unique_period_of_the_local_day(make_runtime: MakeRuntime) -> None:
    zone = ZoneInfo("America/Los_Angeles")
    evening = datetime(2030, 1, 7, 20, tzinfo=zone).astimezone(UTC)
    clock = aj.VirtualClock(evening - HOUR)
    recorder = Recorder(clock)
    job = recorder.job.options(unique=aj.Unique(period=86400))
    schedule = aj.Schedule("daily", job=job, payload=Report(), cron="0 20 * * *", tz=zone.key)
    async with make_runtime(recorder.job, clock=clock, schedules=[schedule]) as runtime:
        await clock.advance(hours=2)
        await runtime.schedules.run_now("daily")
        await clock.advance(hours=24)
    assert recorder.ticks == [evening, evening + 24 * HOUR]


async def test_manual_runs_and_caught_up_ticks_are_in_the_time_zone_of_the_schedule(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(datetime(2030, 1, 31, 12, tzinfo=UTC))
    recorder = Recorder(clock)
    monthly = aj.Schedule("a", job=recorder.job, payload=Report(), cron="@monthly", tz="Europe/Berlin", misfire="all")
    async with make_runtime(recorder.job, clock=clock).client() as client:
        await client.schedules.put(monthly)
        await client.schedules.run_now("a")
    await clock.advance(days=62)
    async with make_runtime(recorder.job, clock=clock):
        await clock.advance(1)
    assert sorted(tick for _, tick in recorder.runs) == [
        "2030-01-31T13:00:00+01:00",
        "2030-02-01T00:00:00+01:00",
        "2030-03-01T00:00:00+01:00",
        "2030-04-01T00:00:00+02:00",
    ]
