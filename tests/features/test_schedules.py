"""Workers make the runs of schedules, at their times and once."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import text

import actorjobs as aj
from tests.conftest import MakeRuntime

NEW_YEAR = datetime(2027, 1, 1, tzinfo=UTC)


class Report(BaseModel):
    kind: str = "sales"


class Noted:
    """A job that notes the nominal times of its runs, and when they started."""

    def __init__(self, clock: aj.Clock, seconds: float = 0.0) -> None:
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


async def test_a_month_of_daily_runs_passes_at_once(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(datetime(2027, 3, 1, tzinfo=UTC))
    noted = Noted(clock)
    daily = aj.Schedule("reports:daily", job=noted.job, payload=Report(), cron="30 2 * * *", tz="Europe/Berlin")
    async with make_runtime(noted.job, clock=clock, schedules=[daily]):
        await clock.advance(days=30)
    assert len(noted.ticks) == 30
    latest = ("2027-03-28T01:00Z", "2027-03-29T00:30Z", "2027-03-30T00:30Z")
    assert noted.ticks[-3:] == [datetime.fromisoformat(at) for at in latest]
    assert max(at - tick for at, tick in zip(noted.started, noted.ticks, strict=True)) < timedelta(seconds=1)


async def test_schedules_are_made_and_managed_at_run_time(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    noted = Noted(clock)
    events: list[str] = []
    async with make_runtime(noted.job, clock=clock, observers=[lambda seen: events.append(seen.event)]) as runtime:
        made = await runtime.schedules.put(aj.Schedule("often", job=noted.job, payload=Report(), every=600))
        assert (made.job, made.payload, made.next_at) == ("test:report", {"kind": "sales"}, NEW_YEAR.replace(minute=10))
        await clock.advance(minutes=25)
        await runtime.schedules.pause("often", reason="enough")
        await clock.advance(minutes=60)
        assert len(noted.ticks) == events.count("accepted") == 2
        now = await runtime.schedules.run_now("often")
        assert await now.result() is None
        assert (await runtime.schedules.get("often")).last_run == now.id
        await runtime.schedules.resume("often")
        await clock.advance(minutes=5)
        assert noted.ticks[2:] == [clock.now() - timedelta(minutes=5), clock.now()]
        await runtime.schedules.delete("often")
        await clock.advance(days=1)
        assert len(noted.ticks) == 4
        with pytest.raises(aj.UnknownSchedule):
            await runtime.schedules.run_now("often")


async def test_a_declared_schedule_ticks_only_where_it_is_declared(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    noted = Noted(clock)
    hourly = aj.Schedule("hourly", job=noted.job, payload=Report(), every=3600)
    async with make_runtime(noted.job, clock=clock, schedules=[hourly]):
        await clock.advance(hours=2)
    async with make_runtime(noted.job, clock=clock) as runtime:
        await clock.advance(hours=2)
        assert len(noted.ticks) == 2
        assert [one.name for one in await runtime.schedules.list()] == ["hourly"]
    async with make_runtime(noted.job, clock=clock, schedules=[hourly]):
        await clock.advance(minutes=1)
    assert noted.ticks == [NEW_YEAR + timedelta(hours=hour) for hour in (1, 2, 4)]  # the missed one and the latest


async def test_every_worker_looks_and_each_tick_makes_one_run(make_runtime: MakeRuntime, postgres_url: str) -> None:
    noted = Noted(aj.SystemClock())
    schedules = [aj.Schedule(f"s-{number}", job=noted.job, payload=Report(), every=1) for number in range(5)]
    runtimes = [make_runtime(noted.job, store=postgres_url, schedules=schedules) for _ in range(3)]
    async with asyncio.timeout(60):
        async with runtimes[0], runtimes[1], runtimes[2]:
            while len(noted.runs) < 20:
                await asyncio.sleep(0.05)
    assert len(set(noted.runs)) == len(noted.runs)


async def test_a_schedule_that_the_database_refuses_holds_up_no_other(
    make_runtime: MakeRuntime, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    clock = aj.VirtualClock(NEW_YEAR)
    noted = Noted(clock)
    schedules = [aj.Schedule(name, job=noted.job, payload=Report(kind=name), every=60) for name in "abcde"]
    async with make_runtime(noted.job, store=sqlite_url, clock=clock, schedules=schedules) as runtime:
        refuse = "BEFORE INSERT ON actorjobs_runs WHEN NEW.payload LIKE '%\"c\"%' BEGIN SELECT RAISE(ABORT, 'no'); END"
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text(f"CREATE TRIGGER refuse {refuse}"))
        await clock.advance(minutes=3)
        problems = {one.name: one.last_error for one in await runtime.schedules.list() if one.last_error}
        assert [*problems] == ["c"]
        assert len(noted.ticks) == 12
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("DROP TRIGGER refuse"))
        await clock.advance(minutes=1)
        assert (await runtime.schedules.get("c")).last_error is None
    assert len([record for record in caplog.records if "schedule c cannot make its run" in record.message]) == 1


async def test_a_policy_decides_who_makes_and_sees_schedules(make_runtime: MakeRuntime) -> None:
    class OwnTenant:
        def allows(self, access: aj.Access) -> bool:
            return access.tenant == access.caller

    clock = aj.VirtualClock(NEW_YEAR)
    noted = Noted(clock)

    def schedule(**options: Any) -> aj.Schedule:
        return aj.Schedule("acme:daily", job=noted.job.options(**options), payload=Report(), cron="@daily")

    async with make_runtime(noted.job, clock=clock, policy=OwnTenant()) as runtime:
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
                with pytest.raises(aj.PolicyDenied):
                    await denied
        await clock.advance(days=1)
        assert len(noted.ticks) == 1


async def test_the_newest_release_wins_as_long_as_it_lives(make_runtime: MakeRuntime) -> None:
    noted = Noted(aj.SystemClock())

    def release(hour: int) -> aj.Runtime:
        daily = aj.Schedule("daily", job=noted.job, payload=Report(kind=f"{hour}"), cron=f"0 {hour} * * *")
        return make_runtime(noted.job, schedules=[daily])

    async with release(7) as oldest, release(9) as newer:
        async with release(7):  # one more of the old release, while the new one is rolled out
            pass
        await oldest.close()
        assert (await newer.schedules.get("daily")).cron == "0 9 * * *"
    async with release(7) as again:  # the new release was taken back
        info = await again.schedules.get("daily")
        assert (info.cron, info.payload) == ("0 7 * * *", {"kind": "7"})


async def test_nobody_replaces_the_schedule_of_another_tenant(sqlite_url: str) -> None:
    noted = Noted(aj.SystemClock())

    def digest() -> aj.Schedule:
        return aj.Schedule("digest", job=noted.job, payload=Report(), every=600)

    async with aj.Runtime(store=sqlite_url, jobs=[noted.job]).client() as runtime:
        for _ in range(2):
            with aj.tenant("acme"):
                assert (await runtime.schedules.put(digest())).tenant == "acme"
        with aj.tenant("globex"), pytest.raises(aj.InvalidOption, match="take another name, such as digest:globex"):
            await runtime.schedules.put(digest())
        assert (await runtime.schedules.get("digest")).tenant == "acme"
