"""Run outcomes for each way in which a handler can return, fail or be canceled."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
import time
from typing import Any

import pytest
from pydantic import BaseModel, RootModel
from sqlalchemy import text

import actorjobs as aj
from tests.conftest import MakeRuntime


class Work(BaseModel):
    what: str = ""


async def wait_for_outcomes(
    handle: aj.RunHandle[Any], runtime: aj.Runtime
) -> tuple[aj.RunState, list[aj.types.Outcome]]:
    run = await runtime.runs.wait(handle.id, timeout=60)
    return run.state, [attempt.outcome for attempt in await runtime.runs.attempts(handle.id)]


async def test_a_result_is_recorded_with_its_attempt(make_runtime: MakeRuntime) -> None:
    @aj.job("test:add")
    async def add(a: int, b: int) -> dict[str, int]:
        return {"sum": a + b}

    async with make_runtime(add) as runtime:
        handle = await add.dispatch(2, 40)
        assert await handle.result(timeout=60) == {"sum": 42}
        run = await handle.run()
        [attempt] = await runtime.runs.attempts(handle.id)
    assert (run.state, run.attempt, run.failures, run.result) == (aj.RunState.SUCCEEDED, 1, 0, {"sum": 42})
    assert run.inserted_at <= run.claimed_at <= run.attempted_at <= run.completed_at  # type: ignore[operator]
    assert (attempt.number, attempt.outcome, attempt.error) == (1, aj.types.Outcome.SUCCEEDED, None)
    assert attempt.worker == run.claimed_by
    assert str(attempt.actor).startswith("default/")
    assert str(run.script).endswith("add")


async def test_client_without_the_job_gets_its_script_from_the_latest_worker(every_url: str) -> None:
    async def original() -> None: ...

    async def renamed() -> None: ...

    for handler in (original, renamed):
        elsewhere = aj.job("test:elsewhere")(handler)
        async with aj.Runtime(store=every_url, jobs=[elsewhere]):
            handle = await elsewhere.dispatch()
        async with aj.Runtime(store=every_url).client() as client:
            assert (await client.runs.get(handle.id)).script == f"{__name__}:{handler.__qualname__}"


async def test_failures_are_retried_until_attempts_are_exhausted(make_runtime: MakeRuntime) -> None:
    @aj.job("test:fail", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.01)))
    async def fail(payload: Work) -> None:
        raise ValueError("no\x00luck \ud800")

    async with make_runtime(fail):
        handle = await fail.dispatch(Work())
        with pytest.raises(aj.RunFailed, match="was dead-lettered after 3 attempts: ValueError") as failed:
            await handle.result(timeout=60)
        run = await handle.run()
    assert failed.value.state == aj.RunState.DEAD_LETTERED
    assert [(error.name, error.attempt) for error in run.errors] == [("ValueError", n) for n in (1, 2, 3)]
    assert all("fail" in error.stack and error.attempt_by and error.attempted_at for error in run.errors)
    assert (run.failures, run.reason) == (3, "exhausted")
    assert run.failed_at is not None


async def test_fail_is_permanent_and_retry_later_overrides_backoff(make_runtime: MakeRuntime) -> None:
    @aj.job("test:steer", retry=aj.Retry(attempts=5, backoff=aj.Fixed(60)))
    async def steer(payload: Work, ctx: aj.JobContext) -> int:
        if ctx.attempt == 1:
            raise aj.RetryLater(0.01)
        raise aj.Fail("bad account")

    async with make_runtime(steer) as runtime:
        handle = await steer.dispatch(Work())
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.FAILED] * 2)
        run = await handle.run()
    assert run.reason == "permanent"
    assert run.errors[-1].message == "bad account"


@pytest.mark.slow
async def test_snooze_is_not_a_failure_and_cancel_finishes_run(make_runtime: MakeRuntime) -> None:
    @aj.job("test:doze", retry=aj.Retry(attempts=1))
    async def doze(payload: Work, ctx: aj.JobContext) -> int:
        if ctx.attempt < 3:
            raise aj.Snooze(0.01)
        raise ExceptionGroup("around it", [aj.Cancel("user left")])

    async with make_runtime(doze) as runtime:
        handle = await doze.dispatch(Work())
        state, outcomes = await wait_for_outcomes(handle, runtime)
        run = await handle.run()
    assert (state, outcomes) == (
        aj.RunState.CANCELED,
        [aj.types.Outcome.SNOOZED, aj.types.Outcome.SNOOZED, aj.types.Outcome.CANCELED],
    )
    assert (run.failures, run.attempt) == (0, 3)
    assert run.canceled_at is not None


async def test_non_retryable_errors_are_permanent(make_runtime: MakeRuntime) -> None:
    @aj.job("test:never", retry=aj.Retry(attempts=9, never=(KeyError,)))
    async def never(payload: Work) -> None:
        raise KeyError("x")

    async with make_runtime(never) as runtime:
        handle = await never.dispatch(Work())
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.FAILED])


async def test_slow_attempt_times_out_with_cancel_reason(make_runtime: MakeRuntime) -> None:
    reasons: list[Any] = []

    @aj.job("test:late", timeout=0.1, retry=aj.Retry(attempts=1))
    async def late(payload: Work, ctx: aj.JobContext) -> None:
        try:
            await asyncio.sleep(30)
        finally:
            reasons.append(ctx.cancel_reason)

    async with make_runtime(late) as runtime:
        handle = await late.dispatch(Work())
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.TIMED_OUT])
        run = await handle.run()
    assert reasons == [aj.CancelReason.TIMEOUT]
    assert run.errors[0].name == "AttemptTimedOut"


async def test_attempt_is_retried_after_the_timeout_of_its_dispatch(
    make_runtime: MakeRuntime, clock: aj.VirtualClock
) -> None:
    @aj.job("test:late", timeout=3600)
    async def late(ctx: aj.JobContext) -> None:
        if ctx.attempt == 1:
            await clock.sleep(10)

    async with make_runtime(late, clock=clock) as runtime:
        handle = await late.options(timeout=5).dispatch()
        await clock.advance(60)
        assert await wait_for_outcomes(handle, runtime) == ("succeeded", ["timed_out", "succeeded"])


async def test_returned_value_wins_over_concurrent_cancellation(make_runtime: MakeRuntime) -> None:
    @aj.job("test:stubborn", timeout=0.05)
    async def stubborn(payload: Work) -> str:
        try:
            await asyncio.sleep(30)
        except asyncio.CancelledError:
            return "done all the same"
        return "never"

    async with make_runtime(stubborn):
        assert await (await stubborn.dispatch(Work())).result(timeout=60) == "done all the same"


async def test_a_running_run_is_canceled_with_its_reason(make_runtime: MakeRuntime) -> None:
    started = asyncio.Event()

    @aj.job("test:long")
    async def long(payload: Work, ctx: aj.JobContext) -> None:
        started.set()
        await asyncio.sleep(30)

    async with make_runtime(long) as runtime:
        handle = await long.dispatch(Work())
        await started.wait()
        canceling = await handle.cancel(reason="not wanted")
        assert canceling.state is aj.RunState.RUNNING
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.CANCELED, [aj.types.Outcome.CANCELED])
        run = await handle.run()
        history = [entry.event for entry in await runtime.runs.history(handle.id)]
    assert run.reason == "not wanted"
    assert history == ["accepted", "started", "cancel_requested", "canceled"]


@pytest.mark.slow
async def test_cancel_reaches_a_run_in_another_runtime(make_runtime: MakeRuntime) -> None:
    started = asyncio.Event()

    @aj.job("test:elsewhere")
    async def elsewhere(payload: Work) -> None:
        started.set()
        await asyncio.sleep(30)

    other = make_runtime(elsewhere)
    async with make_runtime(elsewhere) as runtime, other.client():
        handle = await runtime.dispatch(elsewhere, Work())
        await started.wait()
        await other.runs.cancel(handle.id)
        state, _ = await wait_for_outcomes(handle, runtime)
    assert state is aj.RunState.CANCELED


async def test_a_handler_that_ignores_cancellation_loses_its_slot(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("actorjobs._engine.handler_call.CANCEL_GRACE_SECONDS", 0.1)
    release = asyncio.Event()

    @aj.job("test:zombie", queue="one", timeout=0.05, retry=aj.Retry(attempts=1))
    async def zombie(payload: Work) -> None:
        while not release.is_set():
            try:
                await release.wait()
            except asyncio.CancelledError:
                continue

    @aj.job("test:next", queue="one")
    async def following(payload: Work) -> str:
        return "served"

    async with make_runtime(zombie, following, queues={"one": 1}) as runtime:
        try:
            abandoned = await zombie.dispatch(Work())
            next_run = await following.dispatch(Work())
            assert await next_run.result(timeout=60) == "served"
            run = await runtime.runs.wait(abandoned.id, timeout=60)
        finally:
            release.set()
    assert (run.state, run.errors[0].name) == (aj.RunState.DEAD_LETTERED, "AttemptTimedOut")
    assert "kept running" in run.errors[0].stack
    assert "ignored its cancellation" in caplog.text


async def test_sync_handler_runs_in_thread_with_tenant_and_context(make_runtime: MakeRuntime) -> None:
    seen: dict[str, Any] = {}

    @aj.job("test:thread")
    def in_thread(ctx: aj.JobContext, n: int) -> int:
        seen["thread"] = threading.current_thread() is not threading.main_thread()
        seen["tenant"] = aj.current_tenant()
        seen["context"] = aj.current_context().run_id == ctx.run_id
        ctx.progress_sync(0.5, "half")
        ctx.checkpoint_sync(at=n)
        ctx.check_canceled()
        child = ctx.dispatch_sync(child_job, 1)
        seen["child"] = child.id
        return n * 2

    @aj.job("test:child")
    async def child_job(n: int) -> None: ...

    async with make_runtime(in_thread, child_job) as runtime:
        handle = await in_thread.options(tenant="acme").dispatch(21)
        assert await handle.result(timeout=60) == 42
        run = await handle.run()
        child = await runtime.runs.wait(seen["child"], timeout=60)
    assert (seen["thread"], seen["tenant"], seen["context"]) == (True, "acme", True)
    assert run.progress == {"fraction": 0.5, "message": "half"}
    assert run.checkpoint == {"at": 21}
    assert (child.parent, child.tenant, child.trace_id) == (run.id, "acme", run.trace_id)


async def test_sync_handler_observes_cancellation(make_runtime: MakeRuntime) -> None:
    @aj.job("test:polite", timeout=0.1, retry=aj.Retry(attempts=1))
    def polite(ctx: aj.JobContext) -> None:
        while True:
            time.sleep(0.01)
            ctx.check_canceled()

    async with make_runtime(polite) as runtime:
        handle = await polite.dispatch()
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.TIMED_OUT])


async def test_a_rejected_write_of_a_stale_attempt_does_not_cancel_its_successor(make_runtime: MakeRuntime) -> None:
    started = asyncio.Event()
    write_rejected = asyncio.Event()

    @aj.job("test:rescued")
    async def rescued(ctx: aj.JobContext) -> int:
        if ctx.attempt == 1:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:  # The second attempt has started in the same process.
                await ctx.progress(0.5)
                write_rejected.set()
        await write_rejected.wait()
        return ctx.attempt

    async with make_runtime(rescued) as runtime:
        handle = await rescued.dispatch()
        await started.wait()
        async with runtime.store.engine.begin() as connection:  # Simulate a rescue by another worker.
            await connection.execute(text("UPDATE actorjobs_runs SET state = 'queued', claimed_by = NULL"))
        runtime.broker.wake()
        assert await handle.result(timeout=60) == 2


@pytest.mark.slow
@pytest.mark.parametrize("finishes", ["before the stream", "between its two reads"])
async def test_terminal_event_comes_last_in_stream(
    make_runtime: MakeRuntime, finishes: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_finish = asyncio.Event()

    @aj.job("test:pages")
    async def pages(ctx: aj.JobContext) -> None:
        await may_finish.wait()
        await ctx.progress(1.0, "last page")

    async with make_runtime(pages) as runtime:
        handle = await pages.dispatch()
        read_history = runtime.store.runs.history

        async def finish_first(run_id: str) -> Any:
            may_finish.set()
            await handle.result(timeout=60)
            return await read_history(run_id)

        monkeypatch.setattr(runtime.store.runs, "history", finish_first)
        if finishes == "before the stream":
            await finish_first(handle.id)
        entries = [entry async for entry in handle.events()]
    assert [entry.event for entry in entries] == ["accepted", "started", "progress", "succeeded"]
    assert [entry.at for entry in entries] == sorted(entry.at for entry in entries)


async def test_work_resumes_from_its_checkpoint(make_runtime: MakeRuntime) -> None:
    steps: list[int] = []

    @aj.job("test:resume", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0)))
    async def resume(payload: Work, ctx: aj.JobContext) -> list[int]:
        for step in range(ctx.state.get("next", 0), 4):
            if step == 2 and ctx.failures == 0:
                raise RuntimeError("in the middle")
            steps.append(step)
            await ctx.checkpoint(next=step + 1)
        return steps

    async with make_runtime(resume):
        assert await (await resume.dispatch(Work())).result(timeout=60) == [0, 1, 2, 3]


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), GeneratorExit(), asyncio.CancelledError()])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_base_exceptions_fail_only_the_attempt(make_runtime: MakeRuntime, error: BaseException) -> None:
    @aj.job("test:exit", retry=aj.Retry(attempts=1))
    async def raise_error(payload: Work) -> None:
        raise error

    @aj.job("test:after")
    async def after(payload: Work) -> str:
        return "alive"

    async with make_runtime(raise_error, after) as runtime:
        handle = await raise_error.dispatch(Work())
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.FAILED])
        assert await (await after.dispatch(Work())).result(timeout=60) == "alive"


@pytest.mark.slow
async def test_unprintable_and_huge_exceptions_are_recorded(make_runtime: MakeRuntime) -> None:
    class Hostile(Exception):
        def __str__(self) -> str:
            raise RuntimeError("even this fails")

    @aj.job("test:hostile", retry=aj.Retry(attempts=1))
    async def hostile(payload: Work) -> None:
        raise Hostile

    @aj.job("test:huge", retry=aj.Retry(attempts=1))
    async def huge(payload: Work) -> None:
        raise ValueError("x" * 10_000_000)

    async with make_runtime(hostile, huge) as runtime:
        hostile_run = await hostile.dispatch(Work())
        huge_run = await huge.dispatch(Work())
        first = (await runtime.runs.wait(hostile_run.id, timeout=60)).errors[0]
        second = (await runtime.runs.wait(huge_run.id, timeout=60)).errors[0]
    assert first.name.endswith("Hostile")
    assert len(second.message) < 10_000
    assert "10000000" in second.message or "10,000,000" in second.message


@pytest.mark.slow
async def test_invalid_result_does_not_cause_retry(make_runtime: MakeRuntime) -> None:
    calls: list[int] = []

    @aj.job("test:wrong_type")
    async def wrong_type(payload: Work) -> int:
        calls.append(1)
        return "not a number"  # type: ignore[return-value]

    @aj.job("test:circular")
    async def circular(payload: Work) -> Any:
        calls.append(1)
        loop: list[Any] = []
        loop.append(loop)
        return loop

    async with make_runtime(wrong_type, circular) as runtime:
        for handle in (await wrong_type.dispatch(Work()), await circular.dispatch(Work())):
            assert await wait_for_outcomes(handle, runtime) == (aj.RunState.SUCCEEDED, [aj.types.Outcome.SUCCEEDED])
            assert (await handle.run()).errors[0].name == "ResultInvalid"
            with pytest.raises(aj.errors.ResultInvalid):
                await handle.result()
    assert len(calls) == 2


async def test_returning_coroutine_fails_run(make_runtime: MakeRuntime) -> None:
    async def send() -> None: ...

    @aj.job("test:forgotten-await")
    def forgotten(payload: Work) -> Any:
        return send()

    async with make_runtime(forgotten) as runtime:
        handle = await forgotten.dispatch(Work())
        assert await wait_for_outcomes(handle, runtime) == (aj.RunState.DEAD_LETTERED, [aj.types.Outcome.FAILED])
        assert "so its work was not done" in (await handle.run()).errors[0].message


async def test_context_variables_do_not_leak_from_run_to_run(make_runtime: MakeRuntime) -> None:
    leaky: contextvars.ContextVar[str] = contextvars.ContextVar("leaky", default="clean")

    @aj.job("test:leak", queue="one")
    async def leak(payload: Work) -> str:
        before = leaky.get()
        leaky.set(payload.what)
        return before

    async with make_runtime(leak, queues={"one": 1}):
        handles = [await leak.dispatch(Work(what=str(n)), tenant=f"t{n}") for n in range(5)]
        assert [await handle.result(timeout=60) for handle in handles] == ["clean"] * 5
    assert (leaky.get(), aj.current_tenant()) == ("clean", None)


async def test_tenants_stay_isolated_across_interleaved_runs(make_runtime: MakeRuntime) -> None:
    class Names(RootModel[str]): ...

    mismatches: list[str] = []

    @aj.job("test:tenant")
    async def check(payload: Names) -> None:
        async def check_tenant() -> None:
            await asyncio.sleep(0.001)
            if aj.current_tenant() != payload.root:
                mismatches.append(payload.root)

        await asyncio.gather(check_tenant(), asyncio.create_task(check_tenant()))
        if await asyncio.to_thread(aj.current_tenant) != payload.root:
            mismatches.append(payload.root)

    async with make_runtime(check, queues={"default": 50}) as runtime:
        envelopes = [check.envelope(Names(f"t{n % 7}"), tenant=f"t{n % 7}") for n in range(1000)]
        handles = await runtime.dispatch_many(envelopes)
        for handle in handles[-20:]:
            await handle.result(timeout=60)
        counts = (await runtime.runs.counts()).states
    assert mismatches == []
    assert counts[aj.RunState.DEAD_LETTERED] == 0


async def test_incompatible_payload_is_dead_lettered_and_preserved(make_runtime: MakeRuntime) -> None:
    @aj.job("test:evolve")
    async def old(payload: Work) -> None: ...

    class Newer(BaseModel):
        required: int

    @aj.job("test:evolve")
    async def new(payload: Newer) -> None: ...

    async with make_runtime(old).client():
        handle = await old.dispatch(Work(what="secret-canary"))
    async with make_runtime(new) as runtime:
        run = await runtime.runs.wait(handle.id, timeout=60)
    assert (run.state, run.errors[0].name) == (aj.RunState.DEAD_LETTERED, "PayloadInvalid")
    assert run.payload == {"what": "secret-canary"}
    assert "secret-canary" not in run.errors[0].message


@pytest.mark.slow
async def test_corrupt_retry_policy_affects_only_failing_runs(make_runtime: MakeRuntime) -> None:
    @aj.job("test:fails", retry=aj.Retry(attempts=3))
    async def fails(payload: Work) -> None:
        raise ValueError

    @aj.job("test:fine", retry=aj.Retry(attempts=3))
    async def fine(payload: Work) -> None: ...

    runtime = make_runtime(fails, fine)
    async with runtime.client():
        handles = [await job.dispatch(Work()) for job in (fails, fine)]
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("UPDATE actorjobs_runs SET retry = '{}'"))
    async with runtime:
        failed, done = [await runtime.runs.wait(handle.id, timeout=60) for handle in handles]
    assert (failed.state, failed.attempt, failed.errors[0].name) == (aj.RunState.DEAD_LETTERED, 1, "InvalidOption")
    assert (done.state, done.errors) == (aj.RunState.SUCCEEDED, ())


@pytest.mark.slow
async def test_no_retry_starts_after_max_elapsed(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()

    @aj.job("test:later", retry=aj.Retry(attempts=50, max_elapsed=50))
    async def later(payload: Work) -> None:
        raise aj.RetryLater(20)

    @aj.job("test:slow", retry=aj.Retry(attempts=50, backoff=aj.Fixed(0), max_elapsed=20))
    async def slow(payload: Work) -> None:
        await clock.sleep(30)
        raise ValueError

    async with make_runtime(later, slow, clock=clock) as runtime:
        first = await later.dispatch(Work())
        second = await slow.dispatch(Work())
        await clock.advance(minutes=5)
        for handle, attempts in ((first, 3), (second, 1)):
            run = await handle.run()
            assert (run.state, run.attempt, run.reason) == (aj.RunState.DEAD_LETTERED, attempts, "exhausted")
            assert "would exceed max_elapsed" in str(await runtime.runs.explain(run.id))


async def test_ctx_log_records_include_run_fields(make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture) -> None:
    @aj.job("test:log")
    async def log_hello(payload: Work, ctx: aj.JobContext) -> None:
        ctx.log.info("hello")

    with caplog.at_level(logging.INFO, "actorjobs.job"):
        async with make_runtime(log_hello):
            handle = await log_hello.dispatch(Work(), tenant="acme")
            await handle.result(timeout=60)
    [record] = [record for record in caplog.records if record.message == "hello"]
    assert (record.run_id, record.attempt, record.tenant) == (handle.id, 1, "acme")  # type: ignore[attr-defined]
