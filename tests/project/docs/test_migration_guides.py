"""Follow the advice of the migration guides, and check its effect in the application."""

from __future__ import annotations

import asyncio
import os
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import dramatiq
import pytest
from dramatiq.brokers.stub import StubBroker
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.errors import DuplicateRun
from actorjobs.integrations.dramatiq import call_actor
from actorjobs.testing.harness import JobHarness
from tests.support.fleet import Fleet, Host
from tests.support.waiting import TIMEOUT_SECONDS, until


async def guard_start(ctx: aj.JobContext[Any]) -> None:
    """Apply the guard from `docs/recipes/start-once.md`."""
    if ctx.state.get("started") == ctx.run_id:
        raise aj.Fail("Interrupted")
    await ctx.checkpoint(started=ctx.run_id)


def guard_start_sync(ctx: aj.JobContext[Any]) -> None:
    if ctx.state.get("started") == ctx.run_id:
        raise aj.Fail("Interrupted")
    ctx.checkpoint_sync(started=ctx.run_id)


@pytest.fixture(params=["sqlite_url", pytest.param("postgres_url", marks=pytest.mark.server("postgres"))])
def store_url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


class Importer:
    """A job that writes two rows a minute apart, with or without the guides' guard."""

    def __init__(self, *, guard: bool) -> None:
        self.rows: list[int] = []
        self.failed: list[str] = []

        @aj.job("rows:failed")
        async def report(failure: aj.Failure) -> None:
            self.failed.append(failure.run_id)

        @aj.job("rows:import", retry=aj.Retry(attempts=1), on_failure=report)
        async def job(ctx: aj.JobContext[Host]) -> None:
            if guard:
                await guard_start(ctx)
            self.rows.append(1)
            await ctx.app.clock.sleep(60)
            self.rows.append(2)

        self.job = job


async def replace_worker(fleet: Fleet, host: Host, cause: str) -> None:
    """End a worker through a deploy or a crash, and let another worker finish its runs."""
    if cause == "crash":
        host.kill()
    else:
        await host.close()  # A fleet has no grace period.
    await fleet.start()
    await fleet.clock.advance(120)


@pytest.mark.slow_variants
@pytest.mark.parametrize("cause", ["deploy", "crash"])
async def test_single_attempt_starts_again(sqlite_url: str, cause: str, caplog: pytest.LogCaptureFixture) -> None:
    importer = Importer(guard=False)
    async with Fleet(sqlite_url, importer.job, lease=3) as fleet:
        await fleet.client.dispatch(importer.job)
        await replace_worker(fleet, await fleet.start(), cause)
        assert importer.rows == [1, 1, 2]
    if cause == "deploy":
        [warning] = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
        assert "1 run still in flight. Interrupted runs will start again" in warning
        assert "ACTORJOBS_GRACE" in warning


@pytest.mark.slow_variants
@pytest.mark.parametrize("cause", ["deploy", "crash"])
async def test_guard_prevents_a_second_start_until_a_replay(store_url: str, cause: str) -> None:
    importer = Importer(guard=True)
    async with Fleet(store_url, importer.job, lease=3) as fleet:
        handle = await fleet.client.dispatch(importer.job)
        await replace_worker(fleet, await fleet.start(), cause)
        assert importer.rows == [1]
        assert importer.failed == [handle.id]

        await fleet.client.runs.retry(handle.id)
        await fleet.clock.advance(120)
        assert importer.rows == [1]
        assert importer.failed == [handle.id, handle.id]

        importer.rows.clear()
        await fleet.client.runs.replay(handle.id)
        await fleet.clock.advance(120)
        assert importer.rows == [1, 2]


async def test_guard_admits_a_prefetched_run_that_was_released(store_url: str) -> None:
    importer = Importer(guard=True)

    @aj.job("rows:count")
    async def count() -> None: ...

    async with Fleet(store_url, importer.job, count, queues={"default": 1}) as fleet:
        for _ in range(60):  # These short runs make the pool prefetch.
            await fleet.client.dispatch(count)
        handles = [await fleet.client.dispatch(importer.job) for _ in range(2)]
        await fleet.start()
        await fleet.clock.advance(200)
        attempts = await fleet.client.runs.attempts(handles[1].id)
    assert [attempt.outcome for attempt in attempts] == ["interrupted", "succeeded"]
    assert importer.rows == [1, 2, 1, 2]
    assert importer.failed == []


@pytest.mark.slow
async def test_guard_protects_the_child_of_a_durable_handler(sqlite_url: str) -> None:
    importer = Importer(guard=True)

    @aj.job("rows:workflow")
    async def workflow(ctx: aj.DurableContext) -> None:
        await ctx.dispatch("import", importer.job)
        await ctx.sleep("pause", 90)

    async with Fleet(sqlite_url, workflow, importer.job, lease=3) as fleet:
        await fleet.client.dispatch(workflow)
        await replace_worker(fleet, await fleet.start(), "deploy")
        assert importer.rows == [1]

        [child_id] = importer.failed
        await fleet.client.runs.replay(child_id)
        await fleet.clock.advance(120)
        assert importer.rows == [1, 1, 2]


class Row(BaseModel):
    number: int


@pytest.mark.slow
async def test_guard_rejects_only_the_started_runs_of_a_chunk(sqlite_url: str) -> None:
    started: list[int] = []

    @aj.job("rows:insert", chunk=aj.Chunk(2))
    async def insert(rows: list[Row], ctx: aj.JobContext[Host]) -> list[aj.Fail | None]:
        results: list[aj.Fail | None] = []
        for row, run in zip(rows, ctx.chunk, strict=True):
            if run.state.get("started") == run.run_id:
                results.append(aj.Fail("Interrupted"))
                continue
            await run.checkpoint(started=run.run_id)
            started.append(row.number)
            await ctx.app.clock.sleep(60)
            results.append(None)
        return results

    async with Fleet(sqlite_url, insert, lease=3) as fleet:
        handles = [await fleet.client.dispatch(insert, Row(number=number)) for number in (1, 2)]
        await replace_worker(fleet, await fleet.start(), "deploy")
        assert [(await handle.run()).state for handle in handles] == ["dead_lettered", "succeeded"]
    assert started == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "error", [ValueError(), aj.RetryLater(5), aj.Snooze(5), aj.RestartActor()], ids=lambda error: type(error).__name__
)
async def test_guard_rejects_only_the_attempts_after_the_marker(error: Exception) -> None:
    attempts: list[int] = []

    @aj.job("exports:poll")
    def poll(ctx: aj.JobContext) -> None:
        if ctx.attempt > 1:
            guard_start_sync(ctx)
            attempts.append(ctx.attempt)
        raise error

    async with JobHarness(poll, store="sqlite://") as harness:
        handle = await poll.dispatch()
        await harness.advance(minutes=5)
        assert (await handle.run()).errors[-1].message == "Interrupted"
    assert attempts == [2]


@pytest.mark.slow
@pytest.mark.parametrize(("repeat", "expected"), [(True, [1]), (False, [1, 2])])
async def test_later_checkpoint_must_repeat_the_marker(repeat: bool, expected: list[int]) -> None:
    attempts: list[int] = []

    @aj.job("rows:import", retry=aj.Retry(attempts=2))
    async def job(ctx: aj.JobContext) -> None:
        await guard_start(ctx)
        attempts.append(ctx.attempt)
        marker = {"started": ctx.run_id} if repeat else {}
        await ctx.checkpoint(**marker, row=100)
        raise ConnectionError

    async with JobHarness(job, store="sqlite://") as harness:
        await job.dispatch()
        await harness.advance(minutes=5)
    assert attempts == expected


@aj.job("uploads:convert", retry=aj.Retry(backoff=aj.Fixed(0.01)), isolation="process")
def convert(ctx: aj.JobContext, path: str) -> None:
    guard_start_sync(ctx)
    append_line(path, "started")
    os._exit(1)


@pytest.mark.slow
async def test_guard_survives_the_crash_of_a_child_process(sqlite_url: str, tmp_path: Path) -> None:
    path = tmp_path / "convert.log"
    async with aj.Runtime(store=sqlite_url, jobs=[convert]) as runtime:
        run = await runtime.runs.wait((await convert.dispatch(str(path))).id, TIMEOUT_SECONDS)
    assert run.errors[-1].message == "Interrupted"
    assert path.read_text(encoding="utf-8").split() == ["started"]


@aj.job("uploads:failed")
async def upload_failed(failure: aj.Failure) -> None:
    run = await failure.run()
    await asyncio.to_thread(append_line, run.payload["path"], "on_failure")


@aj.job("uploads:store", retry=aj.Retry(attempts=1), timeout=1, isolation="process", on_failure=upload_failed)
def upload(path: str) -> None:
    try:
        threading.Event().wait()
    finally:
        append_line(path, "finally")


def append_line(path: str, line: str) -> None:
    with Path(path).open("a", encoding="utf-8") as file:
        print(line, file=file)


@pytest.mark.slow
async def test_timeout_of_an_isolated_handler_runs_on_failure_instead_of_finally(
    sqlite_url: str, tmp_path: Path
) -> None:
    path = tmp_path / "upload.log"
    async with aj.Runtime(store=sqlite_url, jobs=[upload]):
        await upload.dispatch(str(path))
        await until(lambda: path.exists() and "on_failure" in path.read_text(encoding="utf-8"))
    assert path.read_text(encoding="utf-8").split() == ["on_failure"]


@pytest.mark.slow
async def test_async_actor_dispatches_with_dispatch_sync(sqlite_url: str) -> None:
    @aj.job("mail:receipt")
    async def receipt() -> str:
        return "sent"

    @dramatiq.actor(broker=StubBroker())
    async def charge() -> str:
        return receipt.dispatch_sync().id

    @aj.job("payments:charge", retry=aj.Retry(attempts=1))
    def call_charge() -> str:
        result: Any = call_actor(charge)
        return result

    async with aj.Runtime(store=sqlite_url, jobs=[receipt, call_charge]) as runtime:
        handle = await call_charge.dispatch()
        run_id = await handle.result(timeout=TIMEOUT_SECONDS)
        assert (await runtime.runs.wait(run_id, TIMEOUT_SECONDS)).result == "sent"


@pytest.mark.slow
async def test_sync_client_lets_an_async_view_use_a_sync_helper(sqlite_url: str) -> None:
    @aj.job("mail:receipt")
    async def receipt() -> str:
        return "sent"

    runtime = aj.Runtime(store=sqlite_url, jobs=[receipt])
    with runtime.client_sync():
        handle = receipt.dispatch_sync()
    async with runtime:
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).result == "sent"


@pytest.mark.slow
async def test_rq_job_id_becomes_a_tag_or_a_unique_key() -> None:
    builds: list[str] = []

    @aj.job("images:build")
    async def build(image: str) -> None:
        builds.append(image)

    async with JobHarness(build, store="sqlite://") as harness:
        for _ in range(2):
            await build.options(tags=["build-7"]).dispatch("tagged")
            await harness.drain()
        assert len((await harness.runtime.runs.list(tag="build-7")).runs) == 2

        unique = build.options(unique=aj.Unique(by=["image"], on_conflict="raise"), delay=5)
        for _ in range(2):
            await unique.dispatch("unique")
            with pytest.raises(DuplicateRun):
                await unique.dispatch("unique")
            await harness.advance(6)
    assert builds == ["tagged", "tagged", "unique", "unique"]


@pytest.mark.slow
async def test_rq_result_ttl_becomes_a_setting_that_keeps_dead_letters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_KEEP_SUCCEEDED", "500")

    @aj.job("images:build")
    async def build(fail: bool) -> None:
        if fail:
            raise aj.Fail

    async with JobHarness(build, store="sqlite://") as harness:
        await build.dispatch(fail=False)
        await build.options(retention=500).dispatch(fail=True)
        dead_letter = await build.dispatch(fail=True)
        await harness.advance(hours=2)
        assert [run.id for run in await harness.runtime.runs.list()] == [dead_letter.id]


@pytest.mark.slow
async def test_rq_returned_retry_becomes_retry_later() -> None:
    starts: list[float] = []

    @aj.job("images:poll", retry=aj.Retry(attempts=4))
    async def poll() -> None:
        starts.append(harness.clock.monotonic())
        raise aj.RetryLater(10)

    async with JobHarness(poll, store="sqlite://") as harness:
        await poll.dispatch()
        await harness.advance(600)
    assert [round(start - starts[0]) for start in starts] == [0, 10, 20, 30]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limits", "concurrency", "expected"),
    [
        pytest.param([], 10, 2, id="default"),
        pytest.param([], 1, 1, id="rq-worker"),
        pytest.param([aj.Concurrency(1)], 10, 2, id="lock-without-a-key"),
        pytest.param([aj.Concurrency(1, key="crm")], 10, 1, id="named-lock"),
        pytest.param([aj.Rate(1, per=60, key="api")], 10, 1, id="named-rate-limit"),
    ],
)
async def test_two_jobs_share_a_limit(sqlite_url: str, limits: list[Any], concurrency: int, expected: int) -> None:
    started: list[str] = []

    async def sync(ctx: aj.JobContext[Host]) -> None:
        started.append(ctx.job)
        await ctx.app.clock.sleep(60)

    jobs = [aj.job(name, limits=limits)(sync) for name in ("crm:push", "crm:pull")]
    async with Fleet(sqlite_url, *jobs, queues={"default": concurrency}) as fleet:
        for job in jobs:
            await fleet.client.dispatch(job)
        await fleet.start()
        await fleet.clock.advance(10)
        assert len(started) == expected
        await fleet.clock.advance(120)
        assert sorted(started) == ["crm:pull", "crm:push"]


@pytest.mark.slow
async def test_apscheduler_trigger_keeps_its_weekday_and_time_zone() -> None:
    ticks: list[datetime] = []

    @aj.job("mail:report")
    async def report() -> None:
        ticks.append(harness.clock.now().replace(second=0, microsecond=0))

    # In Tokyo, APScheduler 3 runs "0 7 * * 1" on Tuesday at 07:00, which is Monday at 22:00 UTC.
    weekly = aj.Schedule("mail:weekly", job=report, cron="0 7 * * TUE", tz="Asia/Tokyo")
    monday = datetime(2027, 1, 4, 21, 59, tzinfo=UTC)
    async with JobHarness(report, store="sqlite://", schedules=[weekly], start=monday) as harness:
        await harness.advance(minutes=2)
    assert ticks == [datetime(2027, 1, 4, 22, tzinfo=UTC)]


@pytest.mark.slow
@pytest.mark.parametrize(("result", "expected"), [(0, 365), ({"rows": 0}, 365), ({"days": 0}, 0)])
async def test_link_with_its_required_arguments_replaces_si_and_pipe_ignore(result: Any, expected: int) -> None:
    purged: list[tuple[str, int]] = []

    @aj.job("rows:archive")
    async def archive() -> Any:
        return result

    @aj.job("rows:purge")
    async def purge(table: str, days: int = 365) -> None:
        purged.append((table, days))

    async with JobHarness(archive, purge, store="sqlite://") as harness:
        await aj.chain(archive.step(), purge.step(table="orders")).dispatch()
        await harness.drain()
    assert purged == [("orders", expected)]
