"""The rules of durable handlers also hold in threads and in child processes."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._isolation.parent.pool import ProcessPool
from actorjobs._model.poison import POISON_THRESHOLD
from actorjobs.testing.harness import JobHarness
from tests.features.durable import isolated_jobs as jobs
from tests.features.durable.effects import ONCE, current_runtime, define, do, do_sync, done, report, run_to_completion
from tests.features.durable.isolated_jobs import read
from tests.support.processes import is_alive
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

MakeJob = Callable[[Any], Any]


@pytest.fixture
def log(tmp_path: Path) -> str:
    (tmp_path / "effects").touch()
    return str(tmp_path / "effects")


@pytest.fixture(params=["in the worker", "in a child process"])
def make_job(request: pytest.FixtureRequest) -> MakeJob:
    if request.param == "in the worker":
        return lambda job: jobs.IN_WORKER[job.name]
    return lambda job: job


@pytest.fixture
def threads_never_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the virtual clock advance while a step is blocked in a thread or process."""
    monkeypatch.setattr("actorjobs._worker.idle.BUSY_SECONDS", 0)


async def until_awaiting_message(run_id: str) -> None:
    async def is_awaiting() -> bool:
        return (await current_runtime().runs.explain(run_id)).status in ("awaiting message", "dead_lettered")

    await becomes(is_awaiting)


@pytest.mark.slow_variants
async def test_sync_handler_repeats_no_recorded_work(every_url: str, make_job: MakeJob, log: str) -> None:
    job = make_job(jobs.order)
    async with aj.Runtime(store=every_url, jobs=[job, jobs.mail]) as runtime:
        handle = await job.dispatch(log)
        await until_awaiting_message(handle.id)
        await runtime.runs.send(handle.id, "approval", "ada")
        assert await handle.result(TIMEOUT_SECONDS) == [True, True, "mail", "ada"]
        assert len((await runtime.runs.list(job=jobs.mail.name)).runs) == 2
    assert read(log) == ["page 0", "page 1", "page 1", "notify", "notify", "optional", "mail"]


@pytest.mark.slow
async def test_branches_run_sync_steps_and_wait(sqlite_url: str, make_job: MakeJob, log: str) -> None:
    job = make_job(jobs.fan_out)
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        handle = await job.dispatch(log)
        for name in "ba":
            await until_awaiting_message(handle.id)
            await runtime.runs.send(handle.id, name, name.upper())
        assert await handle.result(TIMEOUT_SECONDS) == ["A", "B"]
    assert sorted(read(log)) == ["a", "b", "b"]


@pytest.mark.slow_variants
async def test_sync_handler_cannot_catch_a_refusal(sqlite_url: str, make_job: MakeJob, log: str) -> None:
    mistakes = {
        "name": "Include the item in the name",
        "dispatch": 'ctx.dispatch("name", job, ...)',
        "checkpoint": "checkpoint() outside of a step",
        "nested": "steps cannot be nested",
        "thread": "from the handler's thread",
        "transaction": "A database transaction is open across 'debit'",
    }
    job = make_job(jobs.mistake)
    async with aj.Runtime(store=sqlite_url, jobs=[job, jobs.mail]) as runtime:
        for name, advice in mistakes.items():
            run = await runtime.runs.wait((await job.dispatch(log, name)).id, TIMEOUT_SECONDS)
            assert (run.state, [error.name for error in run.errors]) == ("dead_lettered", ["NotDurable"]), name
            assert advice in run.errors[0].message
        assert not (await runtime.runs.list(job=jobs.mail.name)).runs
    assert read(log) == ["before"] * len(mistakes)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("until_when", "force", "effects"),
    [
        ("cancel", False, ["create", "use", "delete"]),
        ("message", False, ["create", "delete"]),
        ("interruption", True, ["create", "use"]),
    ],
    ids=["in a step", "suspended", "forced"],
)
async def test_canceled_sync_handler_only_compensates(
    sqlite_url: str, make_job: MakeJob, log: str, until_when: str, force: bool, effects: list[str]
) -> None:
    job = make_job(jobs.render)
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        handle = await job.dispatch(log, until_when)
        await (until_awaiting_message(handle.id) if until_when == "message" else until(lambda: "use" in read(log)))
        await runtime.runs.cancel(handle.id, force=force)
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "canceled"
    assert read(log) == effects


@pytest.mark.long
@pytest.mark.parametrize(("until_when", "grace", "uses"), [("drain", TIMEOUT_SECONDS, 1), ("interruption", 0, 2)])
async def test_shutdown_is_invisible_to_a_sync_handler(
    sqlite_url: str, make_job: MakeJob, log: str, until_when: str, grace: float, uses: int
) -> None:
    job = make_job(jobs.render)
    async with aj.Runtime(store=sqlite_url, jobs=[job], grace=grace):
        handle = await job.dispatch(log, until_when)
        await until(lambda: "use" in read(log))
    assert read(log) == ["create", "use"]
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
        assert (await report(handle.id)).outcomes == ["interrupted", "succeeded"]
    assert read(log) == ["create", *["use"] * uses, "publish", "delete"]


async def test_errors_do_not_show_the_secrets_of_steps_and_messages(
    sqlite_url: str, make_job: MakeJob, log: str
) -> None:
    job = make_job(jobs.leak_secrets)
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        handle = await job.dispatch(log)
        await runtime.runs.send(handle.id, "card", jobs.Card(pin="pin-0815"))
        [error] = (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).errors
    assert error.message == "•••••• is not ••••••"


@pytest.mark.slow
async def test_timeout_of_a_sync_handler_applies_to_each_step(sqlite_url: str) -> None:
    def handler(ctx: aj.DurableContext) -> None:
        for name in "abcd":
            ctx.step_sync(name, do_sync, name)
            ctx.sleep_sync("pause", 1)

    finished = await run_to_completion(sqlite_url, handler, timeout=1)
    assert (finished.outcomes, "".join(done)) == (["succeeded"], "abcd")


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_hung_thread_records_and_starts_nothing(
    sqlite_url: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_return = threading.Event()
    stale: list[threading.Thread] = []
    exited: list[int] = []

    def charge(ctx: aj.DurableContext) -> int:
        if ctx.attempt == 1:
            stale.append(threading.current_thread())
            may_return.wait(TIMEOUT_SECONDS)
            do_sync("late charge")
        return ctx.attempt

    def sync_handler(ctx: aj.DurableContext) -> int:
        try:
            result = ctx.step_sync("charge", charge, ctx)
            ctx.step_sync("ship", do_sync, "ship")
            ctx.sleep_sync("pause", 600)
            return result
        finally:
            exited.append(ctx.attempt)

    async def async_handler(ctx: aj.DurableContext) -> int:
        try:
            result = await ctx.step("charge", charge, ctx)
            await ctx.step("ship", do, "ship")
            await ctx.sleep("pause", 600)
            return result
        finally:
            exited.append(ctx.attempt)

    job = define(sync_handler if kind == "def" else async_handler, timeout=2, retry=aj.Retry(2, aj.Fixed(60)))
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await until(lambda: stale)
        with monkeypatch.context() as patch:
            patch.setattr("actorjobs._worker.idle.BUSY_SECONDS", 0)  # The thread is blocked, not computing.
            await harness.advance(330)
        await harness.advance(60)
        may_return.set()
        await until(lambda: 1 in exited and "late charge" in done)
        await harness.advance(600)
        finished = await report(handle.id)
    assert (finished.run.result, finished.outcomes) == (2, ["timed_out", "suspended", "succeeded"])
    assert done == ["ship", "late charge"]


async def test_step_sync_rejects_an_async_function(sqlite_url: str) -> None:
    def handler(ctx: aj.DurableContext) -> None:
        _ = ctx.step_sync("charge", do, "charge")

    finished = await run_to_completion(sqlite_url, handler, retry=ONCE)
    assert "cannot await the async function of step 'charge'" in finished.error.message


@pytest.mark.long
@pytest.mark.usefixtures("threads_never_finish")
@pytest.mark.parametrize("job", [jobs.convert, jobs.convert_async], ids=["def", "async def"])
async def test_step_timeout_kills_the_child_process(sqlite_url: str, job: Any, log: str) -> None:
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch(log)

        async def has_finished() -> bool:
            # Each try logs its process ID and then blocks until it is killed.
            run = await handle.run()
            if run.state != "running" or len(read(log)) == run.attempt:
                await harness.advance(20)
            return run.state in ("succeeded", "dead_lettered")

        await becomes(has_finished)
        finished = await report(handle.id)
        assert (finished.run.result, finished.outcomes) == (2, ["timed_out", "timed_out", "succeeded"])
        await until(lambda: not any(is_alive(int(pid)) for pid in read(log)))
    assert len(set(read(log))) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("threads_never_finish")
async def test_step_that_a_timeout_has_killed_keeps_its_checkpoint(sqlite_url: str, log: str) -> None:
    async with JobHarness(jobs.copy, store=sqlite_url) as harness:
        handle = await jobs.copy.dispatch(log)
        await until(lambda: read(log))

        async def has_succeeded() -> bool:
            run = await handle.run()
            if run.state != "running" or run.attempt == 1:
                await harness.advance(20)
            return run.state == "succeeded"

        await becomes(has_succeeded)
        assert await handle.result() == 7
    assert len(read(log)) == 1


@pytest.mark.long
async def test_crash_of_the_child_process_repeats_only_the_running_step(sqlite_url: str, log: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[jobs.crash]):
        await (await jobs.crash.dispatch(log)).result(TIMEOUT_SECONDS)
    assert read(log) == ["create", "use", "use"]


async def test_crash_of_the_child_process_uses_the_tries_of_its_step(sqlite_url: str, log: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[jobs.crash_in_every_try]):
        assert "status 3" in await (await jobs.crash_in_every_try.dispatch(log)).result(TIMEOUT_SECONDS)
    assert read(log) == ["render", "render", "refund"]


@pytest.mark.slow_variants
async def test_sync_handler_waits_for_any_message(sqlite_url: str, make_job: MakeJob) -> None:
    job = make_job(jobs.wait_for_decision)
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        handle = await job.dispatch()
        await runtime.runs.send(handle.id, "reject", "ada")
        assert await handle.result(TIMEOUT_SECONDS) == ["reject", "ada"]


@pytest.mark.slow
@pytest.mark.usefixtures("threads_never_finish")
async def test_clock_of_a_child_includes_the_time_since_the_claim(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = aj.VirtualClock()
    perform = ProcessPool.perform

    async def delay(*args: Any) -> Any:
        done.append("claimed")
        await clock.sleep(20)
        return await perform(*args)

    monkeypatch.setattr(ProcessPool, "perform", delay)
    async with aj.Runtime(store=sqlite_url, jobs=[jobs.read_clock], clock=clock):
        handle = await jobs.read_clock.dispatch()
        await until(lambda: bool(done))
        await clock.advance(20)
        assert await handle.result(TIMEOUT_SECONDS) >= clock.now()


@pytest.mark.slow_variants
async def test_start_of_a_step_is_recorded_before_the_last_loss(sqlite_url: str, make_job: MakeJob, log: str) -> None:
    job = make_job(jobs.pause_in_second_step)
    runtime = aj.Runtime(store=sqlite_url, jobs=[job])
    async with runtime.client():
        handle = await job.dispatch(log)
    with closing(sqlite3.connect(sqlite_url.removeprefix("sqlite:///"))) as connection, connection:
        connection.execute("UPDATE actorjobs_runs SET lost_attempts = ?", [POISON_THRESHOLD - 1])
    async with runtime:
        await until(lambda: "render" in read(log))
        running = await report(handle.id)
        jobs.write(log, "resume")
    assert running.states == {"charge": "done", "render": "pending"}
