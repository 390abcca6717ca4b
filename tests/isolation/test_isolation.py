"""Handlers in child processes: their context, supported calls, and failure modes."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._isolation import messages, protocol
from actorjobs._isolation.messages import ProtocolError
from actorjobs._isolation.parent import pool as process_pool
from actorjobs._isolation.parent import process
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import RunFilter
from actorjobs._store.sql.database import LockTimeout
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.features.batches.test_batches import ended
from tests.isolation import isolated_jobs as jobs
from tests.isolation.isolated_jobs import CustomError, Services, Work
from tests.support import ROOT
from tests.support.processes import children_of, is_alive
from tests.support.waiting import until

unrelated_children: set[int] = set()


@pytest.fixture(autouse=True)
def ignore_unrelated_children() -> None:
    """Ignore processes that outlive earlier tests, such as a fork server."""
    unrelated_children.update(children_of(os.getpid()))


@pytest.fixture(params=["fork", "spawn"])
def either_start_method(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "spawn":
        monkeypatch.setenv("TEST_FORK_HAZARD", "1")


def children() -> set[int]:
    """Return the live child processes, whether forked or spawned."""
    direct = set(children_of(os.getpid())) - unrelated_children
    return {
        pid for child in direct for pid in (children_of(child) if is_fork_server(child) else [child]) if is_alive(pid)
    }


def is_fork_server(pid: int) -> bool:
    try:
        return b"fork_server" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


async def wait_for_outcomes(handle: aj.RunHandle[Any]) -> tuple[aj.types.Run, list[aj.types.Outcome]]:
    from actorjobs._jobs.dispatch.routing import find_dispatcher

    runtime = find_dispatcher("any")
    assert isinstance(runtime, aj.Runtime)
    run = await runtime.runs.wait(handle.id, timeout=60)
    return run, [attempt.outcome for attempt in await runtime.runs.attempts(handle.id)]


# Context and results


async def test_handler_sees_the_same_context_in_a_child_process(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.report_context, jobs.report_context_sync, context=jobs.services):
        seen: list[dict[str, Any]] = []
        for job in (jobs.report_context, jobs.report_context_sync):
            handle = await job.options(tenant="acme", timeout=3600).dispatch(Work())
            result = await handle.result(timeout=60)
            run = await handle.run()
            assert result["run"] == result["current"] == handle.id
            assert result["tenant"] == ["acme", "acme"]
            assert (result["trace"], result["attempt"], result["deadline"]) == (run.trace_id, 1, True)
            assert result["pid"] != os.getpid()
            assert result["app"] == result["pid"]  # The child entered its own context.
            assert result["stdin"] == ""
            seen.append(result)
        assert {result["pid"] for result in seen} == children()
        assert (await (await jobs.report_context_sync.dispatch(Work())).result(timeout=60))["pid"] == seen[1][
            "pid"
        ]  # reused
        assert [result["is_main"] for result in seen] == [True, True]
        assert seen[0]["fds"] < 12
    assert not children()


@pytest.mark.long
async def test_job_class_keeps_its_arguments_and_backoff(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.Report):
        handle = await jobs.Report.build(language="fr").dispatch(Work(action="sales"))
        [child] = await asyncio.gather(handle.result(timeout=60), return_exceptions=True)
        run, outcomes = await wait_for_outcomes(handle)
    assert str(child).startswith("sales in fr, by ")
    assert outcomes == [aj.types.Outcome.FAILED, aj.types.Outcome.FAILED, aj.types.Outcome.SUCCEEDED]
    assert run.errors[0].name == "CustomError"
    assert "in perform" in run.errors[0].stack


@pytest.mark.long
async def test_retry_policy_and_defaults_apply_in_a_child(make_runtime: MakeRuntime) -> None:
    defaults = aj.JobDefaults(retry=aj.Retry(attempts=7, never=(CustomError,)))
    async with make_runtime(jobs.never, jobs.only_on, jobs.undeclared, defaults=defaults):
        for job, attempts, reason in (
            (jobs.never, 1, "permanent"),
            (jobs.only_on, 2, "exhausted"),
            (jobs.undeclared, 1, "permanent"),
        ):
            run, outcomes = await wait_for_outcomes(await job.dispatch(Work()))
            assert (outcomes, run.reason) == ([aj.types.Outcome.FAILED] * attempts, reason)


@pytest.mark.long
async def test_signals_from_threads_and_task_groups_of_the_child(make_runtime: MakeRuntime) -> None:
    expected = {
        "snooze": (aj.RunState.SUCCEEDED, [aj.types.Outcome.SNOOZED, aj.types.Outcome.SUCCEEDED], 0),
        "later": (aj.RunState.SUCCEEDED, [aj.types.Outcome.FAILED, aj.types.Outcome.SUCCEEDED], 1),
        "fail": (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.FAILED], 1),
        "cancel": (aj.RunState.CANCELED, [aj.types.Outcome.CANCELED], 0),
    }
    async with make_runtime(jobs.send_signal, jobs.send_signal_sync, queues={"default": 2}):
        for action, (state, outcomes, failures) in expected.items():
            for dispatching in (
                jobs.send_signal.dispatch(Work(action=action, argument="thread")),
                jobs.send_signal.dispatch(Work(action=action, argument="group")),
                jobs.send_signal_sync.dispatch(Work(action=action)),
            ):
                run, actual_outcomes = await wait_for_outcomes(await dispatching)
                assert (run.state, actual_outcomes, run.failures) == (state, outcomes, failures)
        assert len(children()) == 2  # One child for async handlers and one for sync handlers.


@pytest.mark.long
async def test_large_and_invalid_results(make_runtime: MakeRuntime) -> None:
    value = "ab\u20ac\n" * 33_000
    async with make_runtime(jobs.echo, jobs.bad_result, jobs.self_canceled):
        assert await (await jobs.echo.dispatch(value)).result(timeout=60) == value
        run, outcomes = await wait_for_outcomes(await jobs.bad_result.dispatch(Work()))
        assert (outcomes, run.reason, run.errors[-1].name) == (
            [aj.types.Outcome.SUCCEEDED],
            "result rejected",
            "ResultInvalid",
        )
        run, _ = await wait_for_outcomes(await jobs.self_canceled.dispatch(Work()))
        assert run.errors[-1].name == "UnexpectedCancellation"


# Calls from the child to the worker


@pytest.mark.long
async def test_progress_and_checkpoints_are_stored(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.resume, jobs.resume_sync):
        handle = await jobs.resume.dispatch(Work())
        assert await handle.result(timeout=60) == {"done": 7}
        run = await handle.run()
        assert (run.progress, run.errors[0].message) == ({"fraction": 0.5, "message": None}, "{'done': 7}")
        assert (run.errors[0].location or "").startswith("tests/isolation/isolated_jobs.py:")
        handle = await jobs.resume_sync.dispatch(Work())
        assert await handle.result(timeout=60) == {"done": 8}
        run = await handle.run()
        assert run.progress == {"fraction": 0.75, "message": "nearly"}
        assert (run.errors[0].name, run.errors[0].message) == (
            "ProcessDied",
            "The child process exited unexpectedly with status 1.",
        )


@pytest.mark.slow
async def test_handler_replays_an_obsolete_run_only_by_force(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.replay, jobs.echo) as runtime:
        obsolete = await jobs.echo.options(delay=3600).dispatch("once")
        await obsolete.cancel()
        await runtime.runs.delete((await obsolete.replay()).id)
        with pytest.raises(aj.RunFailed, match=r"RunStateConflict: .* is obsolete"):
            await (await jobs.replay.dispatch(obsolete.id, force=False)).result(timeout=60)
        replay_id = await (await jobs.replay.dispatch(obsolete.id, force=True)).result(timeout=60)
        assert await jobs.echo.handle(replay_id).result(timeout=60) == "once"


@pytest.mark.slow
async def test_dispatches_go_through_the_worker(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.dispatch, jobs.dispatch_sync, jobs.echo) as runtime:
        handle = await jobs.dispatch.options(tenant="acme").dispatch(Work())
        result = await handle.result(timeout=60)
        parent = await handle.run()
        linked = await runtime.runs.get(result["linked"])
        unlinked = await runtime.runs.get(result["unlinked"])
        assert (linked.parent, linked.tenant, linked.trace_id) == (handle.id, "acme", parent.trace_id)
        assert (unlinked.parent, unlinked.tenant, unlinked.trace_id) == (handle.id, "acme", parent.trace_id)
        assert result["duplicate"] == [result["unlinked"], True]
        assert (result["result"], result["run"], result["canceled"]) == ("linked", handle.id, "canceled")
        [distant] = await runtime.runs.list(state="canceled")
        assert await runtime.store.runs.list_canceled_with_source(RunFilter(parent=handle.id)) == [distant.id]
        assert result["replay"] == linked.id
        kinds = [error.partition(":")[0] for error in result["errors"]]
        assert kinds == ["IdempotencyConflict", "UnknownQueue", "InvalidOption", "RunNotFound", "ResultTimeout"]
        assert result["errors"][0].endswith(f"Use a new key for new work. {result['unlinked']}")

        handle = await jobs.dispatch_sync.dispatch(Work())
        first, second = await handle.result(timeout=60)
        assert [(await runtime.runs.get(new)).parent for new in (first, second)] == [handle.id] * 2


@pytest.mark.long
async def test_batch_callback_in_a_child_reads_its_batch(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.echo, jobs.join) as runtime:
        async with runtime.batch("texts", then=jobs.join) as batch:
            async with batch.batch("inner") as inner:
                await inner.dispatch(jobs.echo, "one")
            await batch.dispatch(aj.chain(jobs.echo.step("two"), jobs.echo.step()))
        await ended(runtime, batch)
        [then] = await runtime.runs.list(batch=f"then:{batch.id}")
        assert then.result == [["one", "two"], 3, "a chain"]


@pytest.mark.long
async def test_retry_in_a_child_adds_no_duplicates_to_its_batch(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.echo, jobs.add) as runtime:
        async with runtime.batch("texts") as batch:
            await batch.dispatch(jobs.add)
        assert ((await ended(runtime, batch)).state, (await batch.progress()).total) == ("succeeded", 4)


@pytest.mark.long
async def test_child_can_open_a_client_but_not_pools(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.nested, jobs.echo) as runtime:
        run_id, error_message = await (await jobs.nested.dispatch(runtime.settings.store_url)).result(timeout=60)
        assert (await runtime.runs.wait(run_id, timeout=60)).result == "from below"
        assert "cannot start its own pools" in error_message


@pytest.mark.long
async def test_child_dispatches_through_the_application_runtime(runs_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_STORE_URL", runs_url)
    async with jobs.app_runtime:
        assert await (await jobs.through_runtime.dispatch()).result(timeout=60) == [jobs.echo.name] * 2


@pytest.mark.long
async def test_child_does_not_dispatch_the_runs_of_another_shard(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.through_runtime, jobs.echo, namespace="other-shard"):
        with pytest.raises(aj.RunFailed, match="NoRuntime"):
            await (await jobs.through_runtime.dispatch()).result(timeout=60)


@pytest.mark.long
async def test_child_dispatches_through_a_runtime_in_a_harness(sqlite_url: str) -> None:
    async with JobHarness(jobs.app_runtime, store=sqlite_url):
        assert await (await jobs.through_runtime.dispatch()).result(timeout=60) == [jobs.echo.name] * 2


@pytest.mark.long
async def test_leftover_task_cannot_use_a_later_context(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    async with make_runtime(jobs.leave_task, jobs.collect_task, jobs.echo) as runtime:
        await (await jobs.leave_task.dispatch(str(tmp_path / "errors"))).result(timeout=60)
        handle = await jobs.collect_task.dispatch(str(tmp_path / "errors"))
        # The dispatcher expires with the handler, and a child process has no other.
        assert await handle.result(timeout=60) == "ContextMissing ContextMissing NoRuntime"
        assert (await handle.run()).progress is None
        assert sum((await runtime.runs.counts()).states.values()) == 2


@pytest.mark.long
async def test_a_stored_payload_is_validated_in_the_child(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.echo) as runtime:
        handle = await jobs.echo.options(delay=3600).dispatch("x")
        async with runtime.store.engine.begin() as connection:
            change = text("UPDATE actorjobs_runs SET payload = '{\"nonsense\": 1}' WHERE id = :id")
            await connection.execute(change, {"id": UUID(handle.id).bytes})
        await runtime.runs.reschedule(handle.id, datetime.now(UTC))
        run, outcomes = await wait_for_outcomes(handle)
        assert (outcomes, run.reason, run.errors[-1].name) == ([aj.types.Outcome.FAILED], "permanent", "PayloadInvalid")


@pytest.mark.slow
async def test_log_records_are_forwarded_to_the_worker(
    make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with make_runtime(jobs.log, jobs.fork):
        handle = await jobs.log.dispatch(Work())
        await handle.result(timeout=60)
        assert await (await jobs.fork.dispatch(Work())).result(timeout=60) == "7"
    [record] = [record for record in caplog.records if record.name == "actorjobs.job"]
    [error_record] = [record for record in caplog.records if record.name == "elsewhere"]
    assert record.getMessage() == "logged by the child \N{REPLACEMENT CHARACTER}"
    assert (record.levelname, record.funcName, record.__dict__["run_id"]) == ("INFO", "log", handle.id)
    assert record.__dict__["shade"] == {"of": "blue"}
    assert record.process != os.getpid()
    assert error_record.exc_text is not None
    assert "CustomError: broken" in error_record.exc_text


# Termination


@pytest.mark.slow
@pytest.mark.usefixtures("either_start_method")
async def test_cancellation_and_timeout_kill_the_child(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    async with make_runtime(jobs.spin, jobs.sleep, jobs.pid, queues={"default": 1}):
        for number, job in enumerate((jobs.spin, jobs.sleep)):
            marker = tmp_path / str(number)
            handle = await job.dispatch(Work(argument=str(marker)))
            await until(lambda marker=marker: marker.exists() and marker.read_text())
            await handle.cancel()
            run, outcomes = await wait_for_outcomes(handle)
            assert (run.state, outcomes) == (aj.RunState.CANCELED, [aj.types.Outcome.CANCELED])
            assert not is_alive(int(marker.read_text()))

        await (await jobs.pid.dispatch()).result(timeout=60)  # A child that is still starting would not be killed.
        handle = await jobs.spin.options(timeout=1.5).dispatch(Work(argument=str(tmp_path / "late")))
        run, outcomes = await wait_for_outcomes(handle)
        assert (run.state, outcomes) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.TIMED_OUT])
        assert run.errors[-1].name == "AttemptTimedOut"
        await until(lambda: not children())


@pytest.mark.slow
@pytest.mark.usefixtures("either_start_method")
async def test_shutdown_kills_the_child_and_releases_its_run(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    runtime = make_runtime(jobs.spawn_child, grace=0)
    async with runtime:
        marker = tmp_path / "pids"
        handle = await jobs.spawn_child.dispatch(Work(argument=str(marker)))
        await until(lambda: marker.exists() and len(marker.read_text().split()) == 2)
    pids = [int(pid) for pid in marker.read_text().split()]
    await until(lambda: not any(map(is_alive, pids)))  # Its own subprocess is killed too.
    async with runtime.client():
        assert (await handle.run()).state is aj.RunState.QUEUED
        [attempt] = await runtime.runs.attempts(handle.id)
        assert attempt.outcome is aj.types.Outcome.INTERRUPTED


@pytest.fixture
def start_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file that must exist before `slow_services` finishes starting."""
    monkeypatch.setenv("TEST_GO", str(tmp_path / "go"))
    (tmp_path / "go").touch()
    return tmp_path / "go"


@pytest.mark.long
async def test_timeout_starts_when_the_handler_starts(make_runtime: MakeRuntime, start_file: Path) -> None:
    async with make_runtime(jobs.deadline, context=jobs.slow_services):
        os.unlink(start_file)
        dispatched_at = datetime.now(UTC)
        handle = await jobs.deadline.options(timeout=600).dispatch()
        await until(children)
        # Delay the start by longer than the claim took, so that a deadline based on the claim is too early.
        delay = datetime.now(UTC) - dispatched_at
        await asyncio.sleep(delay.total_seconds())
        jobs.write_marker(start_file)
        assert await handle.result(timeout=60) >= dispatched_at + delay + timedelta(seconds=600)


@pytest.mark.long
async def test_cancellation_during_startup_keeps_the_child(make_runtime: MakeRuntime, start_file: Path) -> None:
    async with make_runtime(jobs.pid, context=jobs.slow_services) as runtime:
        os.unlink(start_file)
        handle = await jobs.pid.dispatch()
        await until(children)
        await handle.cancel()
        assert (await wait_for_outcomes(handle))[1] == [aj.types.Outcome.CANCELED]
        [child] = children()  # It is not ready yet.
        handle = await jobs.pid.dispatch()
        while (run := await handle.run()).claimed_at is None:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.2)
        jobs.write_marker(start_file)
        assert await handle.result(timeout=60) == child
        [attempt] = await runtime.runs.attempts(handle.id)
        assert attempt.started_at is not None
        # The attempt starts only when the child is ready.
        assert attempt.started_at - run.claimed_at > timedelta(seconds=0.05)


CRASHES = [
    (Work(action="_exit", argument="0"), "The child process exited unexpectedly with status 0."),
    (Work(action="_exit", argument="3"), "The child process exited unexpectedly with status 3."),
    (Work(action="segfault"), "The child process was killed by SIGSEGV."),
    (Work(action="SIGKILL"), "The child process was killed by SIGKILL (probably out of memory)."),
    (Work(action="garbage"), "The child process was killed because it sent an invalid message."),
    (Work(action="hang up"), "The child process was killed because it closed its pipe to the worker."),
]


@pytest.mark.long
@pytest.mark.usefixtures("either_start_method")
async def test_child_crash_fails_only_its_own_attempt(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.die, jobs.die_sync, jobs.die_twice, jobs.in_worker, queues={"default": 4}) as runtime:
        neighbor = await jobs.in_worker.dispatch()
        for index, (work, message) in enumerate(CRASHES):
            run, outcomes = await wait_for_outcomes(await (jobs.die_sync if index % 2 else jobs.die).dispatch(work))
            assert outcomes == [aj.types.Outcome.FAILED]
            assert [(error.name, error.message) for error in run.errors] == [("ProcessDied", message)]
            assert (run.state, run.reason, run.lost_attempts) == (aj.RunState.DEAD_LETTERED, "exhausted", 0)
        assert not children()
        assert await neighbor.result(timeout=60) == os.getpid()
        handle = await jobs.die_twice.dispatch(Work(action="SIGKILL"))
        assert await handle.result(timeout=60) in children()
        run, outcomes = await wait_for_outcomes(await jobs.die_sync.dispatch(Work(action="exit")))
        assert [error.name for error in run.errors] == ["SystemExit"]  # This matches a handler that is not isolated.
        assert runtime.health == {}


@pytest.mark.long
@pytest.mark.usefixtures("either_start_method")
async def test_child_that_closes_its_pipe_fails_the_attempt(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.die, jobs.die_sync, queues={"default": 4}):
        closing = [Work(action="close", argument=last) for last in ("6", "90", "100")]
        payloads = [*closing, Work(action="replace socket")]
        handles = [await job.dispatch(work) for work in payloads for job in (jobs.die, jobs.die_sync)]
        for handle in handles:
            run, outcomes = await wait_for_outcomes(handle)
            assert outcomes == [aj.types.Outcome.FAILED]
            assert [error.name for error in run.errors] == ["ProcessDied"]
            assert "exited unexpectedly with status 74" in run.errors[0].message
            assert run.errors[0].message.endswith(" (it probably closed file descriptors that it did not own).")
        assert not children()


@pytest.mark.long
async def test_an_idle_child_that_dies_is_replaced(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.pid):
        first = await (await jobs.pid.dispatch()).result(timeout=60)
        os.kill(first, signal.SIGSTOP)  # A stopped child never reads the run that it is sent.
        handle = await jobs.pid.dispatch()
        await asyncio.sleep(0.05)
        os.kill(first, signal.SIGKILL)
        second = await handle.result(timeout=60)
        _, outcomes = await wait_for_outcomes(handle)
        assert (second != first, outcomes) == (True, [aj.types.Outcome.SUCCEEDED])


@pytest.mark.long
async def test_idle_children_exit_the_app_context_and_stop(
    make_runtime: MakeRuntime, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_pool, "IDLE_SECONDS", 0.05)
    monkeypatch.setenv("TEST_EXIT_DIRECTORY", str(tmp_path))
    async with make_runtime(jobs.pid, context=jobs.services):
        pid = await (await jobs.pid.dispatch()).result(timeout=60)
        await until(lambda: not children())
        assert (tmp_path / str(pid)).exists()


@pytest.mark.long
@pytest.mark.usefixtures("either_start_method")
async def test_resource_limits_are_enforced(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.allocate, jobs.tight, jobs.burn_cpu, queues={"default": 4}):
        # The minimum memory limit is enough to start.
        assert await (await jobs.tight.dispatch(Work())).result(timeout=60) is None
        await (await jobs.allocate.dispatch(Work(action="little"))).result(timeout=60)
        before = children()
        handles = [await jobs.burn_cpu.dispatch(Work()), await jobs.allocate.dispatch(Work())]
        cpu_error, memory_error = [(await wait_for_outcomes(handle))[0].errors[-1] for handle in handles]
        assert cpu_error.message == "The child process was killed by SIGXCPU (it exceeded its cpu= limit)."
        assert memory_error.name == "MemoryError"
        assert await (await jobs.allocate.dispatch(Work(action="little"))).result(timeout=60) not in before
        assert await (await jobs.burn_cpu.dispatch(Work(action="report"))).result(timeout=60) == [64]
        assert len(children()) == 3  # Children with different limits are not interchangeable.


@pytest.mark.long
@pytest.mark.parametrize("action", ["memory", "files"])
async def test_leaking_child_is_recycled_before_an_attempt_fails(make_runtime: MakeRuntime, action: str) -> None:
    async with make_runtime(jobs.leak):
        pids = [await (await jobs.leak.dispatch(Work(action=action))).result(timeout=60) for _ in range(9)]
    assert 1 < len(set(pids)) < 9


@pytest.mark.long
async def test_child_is_recycled_after_the_configured_run_count(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.recycled):
        pids = [await (await jobs.recycled.dispatch()).result(timeout=60) for _ in range(5)]
    assert len(set(pids)) == 3


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="memory limits require Linux")
async def test_child_over_its_memory_limit_does_not_start(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.tight, context=jobs.large_mapping):
        [error] = (await wait_for_outcomes(await jobs.tight.dispatch(Work())))[0].errors
    assert error.message.startswith("The child process did not start: InvalidOption: Expected memory= to exceed the ")
    assert error.message.endswith("before its first run, got 268,435,456. Increase the limit.")


@pytest.mark.long
async def test_startup_failure_fails_the_attempt(make_runtime: MakeRuntime, monkeypatch: Any, start_file: Path) -> None:
    async with make_runtime(jobs.pid, context=worker_only_context):
        run, outcomes = await wait_for_outcomes(await jobs.pid.dispatch())
    assert outcomes == [aj.types.Outcome.FAILED]
    assert run.errors[-1].message == "The child process did not start: ValueError: no children please"
    assert "in worker_only_context" in run.errors[-1].stack

    monkeypatch.setattr(process, "START_SECONDS", 0.01)
    async with make_runtime(jobs.pid, context=jobs.slow_services):
        os.unlink(start_file)
        run, outcomes = await wait_for_outcomes(await jobs.pid.dispatch())
    assert run.errors[-1].message == "The child process did not start within 0.01 s."
    assert not children()


@asynccontextmanager
async def worker_only_context() -> Any:
    if os.getpid() != TEST_PID:
        raise ValueError("no children please")
    yield None


TEST_PID = int(os.environ.setdefault("TEST_ISOLATION_PID", str(os.getpid())))


@pytest.mark.slow
async def test_a_virtual_clock_waits_for_children(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(jobs.pid, jobs.Report, clock=clock):
        handle = await jobs.pid.options(delay=5).dispatch()
        await clock.advance(6)
        assert await handle.result() in children()
        handle = await jobs.Report.dispatch(Work(action="x"))
        await clock.advance(1)
        assert "x in en" in str(await handle.result())


async def test_perform_envelope_runs_in_the_current_process(make_runtime: MakeRuntime) -> None:
    async with make_runtime(jobs.pid) as runtime:
        assert await runtime.perform_envelope(jobs.pid.envelope()) == os.getpid()


# Objects that a child cannot import


@pytest.mark.parametrize(
    "factory",
    [lambda: jobs.services(), partial(jobs.services), Services().__init__],
    ids=["lambda", "partial", "bound"],
)
async def test_unimportable_context_is_a_startup_error(make_runtime: MakeRuntime, factory: Any) -> None:
    error = make_runtime(jobs.pid, context=factory).startup_errors[f"job {jobs.pid.name}"]
    assert "Use a module-level function or class" in error


@pytest.mark.slow
async def test_unimportable_job_waits_while_other_jobs_run(make_runtime: MakeRuntime) -> None:
    async with make_runtime(renamed, jobs.pid, in_worker) as runtime:
        waiting = await renamed.dispatch(Work(action=""))
        assert await (await in_worker.dispatch()).result(timeout=60) == os.getpid()
        assert await (await jobs.pid.dispatch()).result(timeout=60) != os.getpid()
        assert "not found there" in (await runtime.runs.explain(waiting.id)).reasons[0]


@aj.job("iso:here")
async def in_worker() -> int:
    return os.getpid()


def _function(payload: Work) -> None: ...


renamed = aj.job("iso:renamed", isolation="process")(_function)


# Scripts

SCRIPT = """
import asyncio, contextlib, os, sys
import actorjobs as aj

class Oops(Exception): ...

@contextlib.asynccontextmanager
async def context():
    yield "app of " + __name__

@aj.job("main:who", isolation="process", retry=aj.Retry(2, aj.Fixed(0.01), never=(Oops,)))
async def who(ctx: aj.JobContext[str], fail: bool) -> list[str]:
    if fail:
        raise Oops(os.path.basename(sys.argv[0]))
    print("printed", flush=True)
    return [__name__, ctx.app, sys.modules["__main__"].__file__ == __file__ and "same"]

async def main():
    async with aj.Runtime(store="sqlite:///" + sys.argv[1], jobs=[who], context=context, grace=1) as runtime:
        print(await (await who.dispatch(False)).result(timeout=60))
        run = await runtime.runs.wait((await who.dispatch(True)).id, timeout=60)
        print(run.attempt, run.errors[-1].name, run.errors[-1].message)
"""


@pytest.mark.long
@pytest.mark.parametrize("invocation", ["path", "module"])
async def test_handlers_can_be_defined_in_the_main_script(tmp_path: Path, invocation: str) -> None:
    script = tmp_path / "the_script.py"
    script.write_text(SCRIPT + "\nif __name__ == '__main__':\n    asyncio.run(main())\n")
    completed = await run_script([str(script)] if invocation == "path" else ["-m", "the_script"], tmp_path)
    assert completed.stderr.startswith("Run ")  # The expected failure is the first log line.
    assert "raise Oops(os.path.basename(sys.argv[0]))" in completed.stderr
    assert completed.stderr.splitlines()[-1].endswith("Oops: the_script.py")
    assert "Oops" in completed.stderr
    assert completed.stdout.splitlines() == [
        "printed",
        "['__mp_main__', 'app of __mp_main__', 'same']",
        "1 Oops the_script.py",
    ]


@pytest.mark.long
async def test_script_without_a_main_guard_fails_to_start_children(tmp_path: Path) -> None:
    script = tmp_path / "open_script.py"
    script.write_text(SCRIPT + "\nasyncio.run(main())\n")
    completed = await run_script([str(script)], tmp_path)
    assert "RunFailed" in completed.stderr
    assert "ProcessDied: The child process did not start: InvalidOption: The main script opened" in completed.stderr
    assert 'if __name__ == "__main__"' in completed.stderr


async def run_script(arguments: list[str], cwd: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "error", *arguments, str(cwd / "runs.db")]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return await asyncio.to_thread(
        subprocess.run, command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=300
    )


WORKER = """
import asyncio, json, sys
import actorjobs as aj
from tests.isolation import isolated_jobs as jobs

async def main(store, *marks):
    async with aj.Runtime(store=store, jobs=[jobs.spin, jobs.spawn_child, jobs.pid], queues={"default": 3}):
        await jobs.spin.dispatch(jobs.Work(argument=marks[0]))
        await jobs.spawn_child.dispatch(jobs.Work(argument=marks[1]))
        print(json.dumps([await (await jobs.pid.dispatch()).result()]), flush=True)
        await asyncio.sleep(600)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.long
@pytest.mark.usefixtures("either_start_method")
async def test_children_die_with_their_worker(tmp_path: Path) -> None:
    # The first handler never releases the GIL, and the second starts a subprocess.
    markers = [tmp_path / "spin", tmp_path / "family"]
    command = [sys.executable, "-c", WORKER, f"sqlite:///{tmp_path}/runs.db", *map(str, markers)]
    worker = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
    try:
        assert worker.stdout is not None
        [idle] = json.loads(await worker.stdout.readline())
        await until(lambda: all(marker.exists() and marker.read_text() for marker in markers))
    finally:
        worker.kill()
        await worker.communicate()
    pids = [idle, *(int(pid) for marker in markers for pid in marker.read_text().split())]
    assert len(set(pids)) == 4
    await until(lambda: not any(map(is_alive, pids)))


# Pipe protocol


def test_invalid_child_messages_are_rejected() -> None:
    valid = protocol.encode_result_message(AttemptResult(outcome=aj.types.Outcome.FAILED, delay=1))
    assert protocol.decode_result_message(valid).delay == 1
    transient = AttemptResult(outcome=aj.types.Outcome.FAILED, permanent=True, is_transient=True)
    assert protocol.decode_result_message(protocol.encode_result_message(transient)) == transient
    for invalid in (
        {"outcome": "lost"},
        {"suspension": {"awaits": 5}},
        {"outcome": 7},
        {"delay": -1},
        {"delay": "soon"},
        {"value": 5},
        {"error": "no json"},
    ):
        with pytest.raises(ProtocolError):
            protocol.decode_result_message({**valid, **invalid})
    for body in (b"", b"[]", b"{}", b'{"kind": 1}', b"\xff"):
        with pytest.raises(ProtocolError):
            messages.unpack(body)
    with pytest.raises(ProtocolError):
        messages.read_size(b"HTTP")


def test_errors_keep_their_type_and_attributes_across_the_pipe() -> None:
    for error in (
        aj.InvalidOption("no"),
        aj.DuplicateRun("duplicate", run_id="7"),
        aj.RunFailed("bad", run_id="8", state="canceled"),
    ):
        decoded = messages.decode_error(messages.encode_error(error))
        assert (type(decoded), str(decoded), vars(decoded)) == (type(error), str(error), vars(error))
    foreign = messages.decode_error(messages.encode_error(KeyError("x")))
    assert (type(foreign), str(foreign)) == (aj.ActorJobsError, "KeyError: 'x'")


# Middleware and policy

MIDDLEWARE_IN_MAIN = """
import asyncio, dataclasses, os, sys
import actorjobs as aj
from tests.isolation import isolated_jobs as jobs

@dataclasses.dataclass
class Report:
    label: str

    async def __call__(self, ctx, call_next):
        pid = await call_next()
        print(self.label, pid == os.getpid())
        return pid

async def main():
    async with aj.Runtime(store=sys.argv[1], jobs=[jobs.pid], middleware=[Report("outer"), Report("inner")]):
        await (await jobs.pid.dispatch()).result()

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.long
def test_middleware_from_the_main_script_runs_only_in_the_child(sqlite_url: str, tmp_path: Path) -> None:
    script = tmp_path / "main.py"
    script.write_text(MIDDLEWARE_IN_MAIN, encoding="utf-8")
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    output = subprocess.check_output([sys.executable, script, sqlite_url], env=environment, text=True)
    assert output.splitlines() == ["inner True", "outer True"]


async def test_unpicklable_middleware_stops_only_a_worker_with_children(
    sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def local(ctx: aj.JobContext, call_next: Any) -> Any:
        return await call_next()

    queues = {"plain": aj.Queue(), "models": aj.Queue(isolation="process")}
    runtime = aj.Runtime(store=sqlite_url, jobs=[jobs.echo], queues=queues, middleware=[local])
    assert list(runtime.startup_errors) == ["job iso:echo", "queue models"]
    for queue in ("default", "models"):
        with pytest.raises(aj.InvalidOption, match=r"Expected middleware= to be picklable.*local"):
            await runtime.open(only={queue: None})
    assert "Skipping" not in caplog.text
    await runtime.open(only={"plain": None})
    await runtime.close()


@pytest.mark.long
async def test_policy_stays_in_the_worker(make_runtime: MakeRuntime) -> None:
    callers: set[str | None] = set()

    class Policy:
        def allows(self, access: aj.types.Access) -> bool:
            callers.add(access.caller)
            return access.caller in (None, access.tenant)

    async with make_runtime(jobs.echo, jobs.dispatch_sync, policy=Policy()) as runtime:
        handle = await jobs.dispatch_sync.options(tenant="acme").dispatch(Work())
        for child in await handle.result(timeout=60):
            assert (await runtime.runs.get(child)).tenant == "acme"
        assert callers == {None, "acme"}


@pytest.mark.parametrize("kind", [aj.StoreUnavailable, LockTimeout])
def test_error_reaches_a_child_with_its_public_class_and_attributes(kind: type[aj.StoreUnavailable]) -> None:
    sent = kind("The response was lost.")
    sent.may_have_committed = True
    received = messages.decode_error(messages.encode_error(sent))
    assert isinstance(received, aj.StoreUnavailable)
    assert (str(received), received.may_have_committed) == (str(sent), True)
