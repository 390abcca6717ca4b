"""Tests for opening and closing a runtime, dispatching, and managing runs."""

from __future__ import annotations

import asyncio
import multiprocessing
import threading
import time
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, field_validator
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import actorjobs as aj
from actorjobs._admin import runs
from actorjobs._model.run import is_run_id, new_id
from actorjobs._store.search import pagination
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until


class Work(BaseModel):
    n: int = 0


@aj.job("test:echo", queue="echo")
async def echo(payload: Work) -> int:
    return payload.n


@aj.job("test:wait", queue="waiting", routing_keys=["test:wait-old"])
async def wait_long(payload: Work, ctx: aj.JobContext) -> str:
    await asyncio.sleep(payload.n)
    return "waited"


async def test_a_dispatch_needs_an_open_runtime(make_runtime: MakeRuntime) -> None:
    with pytest.raises(aj.errors.NoRuntime, match="open"):
        await echo.dispatch(Work())
    runtime = make_runtime(echo)
    with pytest.raises(aj.errors.NoRuntime):
        await runtime.dispatch(echo, Work())
    async with runtime:
        pass
    with pytest.raises(aj.errors.NoRuntime):
        await echo.dispatch(Work())


@pytest.mark.slow
async def test_dispatch_chooses_the_open_runtime_that_has_the_job(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, namespace="one") as first, make_runtime(wait_long, namespace="two") as second:
        assert await (await echo.dispatch(Work(n=1))).result(timeout=60) == 1
        assert (await first.runs.list())[0].namespace == "one"
        ref = aj.JobRef("test:unknown", Work, int)
        with pytest.raises(aj.errors.AmbiguousRuntime, match="2 runtimes"):
            await ref.dispatch(Work())
        with second.override():
            handle = await ref.dispatch(Work())
        assert (await second.runs.get(handle.id)).job == "test:unknown"


@pytest.mark.slow
async def test_runtime_can_reopen_on_another_event_loop(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    async with runtime:
        assert await (await echo.dispatch(Work(n=1))).result(timeout=60) == 1
    async with runtime:
        assert await (await echo.dispatch(Work(n=2))).result(timeout=60) == 2

    def run_on_other_loop() -> int:
        async def once() -> int:
            async with runtime:
                return await (await echo.dispatch(Work(n=3))).result(timeout=60)

        return asyncio.run(once())

    assert await asyncio.to_thread(run_on_other_loop) == 3
    assert not runtime.is_open


@pytest.mark.slow
async def test_rejects_opening_twice(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    async with runtime:
        with pytest.raises(aj.InvalidOption, match="already open"):
            await runtime.open()
        assert await (await echo.dispatch(Work(n=4))).result(timeout=60) == 4


async def test_registration(make_runtime: MakeRuntime) -> None:
    @aj.job("test:echo")
    async def impostor(payload: Work) -> None: ...

    @aj.job("test:late")
    async def late() -> None: ...

    with pytest.raises(aj.errors.DuplicateJob, match="test:echo"):
        make_runtime(echo, impostor)
    with pytest.raises(aj.InvalidOption, match="the module does not exist"):
        make_runtime("no.such.module")
    with pytest.raises(aj.InvalidOption, match="Expected a job, got"):
        make_runtime(lambda: None)
    for invalid in (5, object(), aj.JobRef("test:remote", Work, None)):
        with pytest.raises(aj.InvalidOption):
            make_runtime(invalid)
    runtime = make_runtime("tests.runtime.test_runtime")
    assert {"test:echo", "test:wait"} <= set(runtime.job_names)
    async with runtime:
        for job in (echo, late):
            with pytest.raises(aj.errors.RegistrationClosed):
                runtime.register(job)
    runtime.register(echo)


def test_a_routing_key_is_not_a_job_name(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(wait_long)
    assert runtime.job_names == ("test:wait",)
    with pytest.raises(aj.errors.UnknownJob):
        runtime.envelope("test:wait-old", {})


@pytest.mark.parametrize("key", ["test:wait", "test:wait-old"])
def test_subscribers_of_one_event_need_their_own_queues(make_runtime: MakeRuntime, key: str) -> None:
    async def audit() -> None: ...

    make_runtime(wait_long, aj.job("test:audit", routing_keys=[key])(audit))
    rival = aj.job("test:audit", queue="waiting", routing_keys=[key])(audit)
    for jobs in ([wait_long, rival], [rival, wait_long]):
        with pytest.raises(aj.errors.DuplicateJob, match="both subscribe"):
            make_runtime(*jobs)


@pytest.mark.slow
async def test_unknown_queue_error_suggests_the_closest_name(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, queues={"bulk": 2}) as runtime:
        with pytest.raises(aj.errors.UnknownQueue, match="'bulk'"):
            await echo.dispatch_to("bulkk", Work())
        handle = await echo.dispatch_to("bulk", Work(n=9))
        assert await handle.result(timeout=60) == 9
        assert (await handle.run()).queue == "bulk"
        assert {queue.name for queue in await runtime.queues.list()} >= {"bulk", "echo"}


@pytest.mark.slow
async def test_concurrent_dispatches_with_one_idempotency_key_create_one_run(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo) as runtime:
        handles = await asyncio.gather(*(echo.dispatch(Work(n=1), idempotency_key="k") for _ in range(50)))
        assert len({handle.id for handle in handles}) == 1
        assert sum(not handle.existing for handle in handles) == 1
        with pytest.raises(aj.IdempotencyConflict) as conflict:
            await echo.dispatch(Work(n=2), idempotency_key="k")
        assert conflict.value.run_id == handles[0].id
        other = await echo.dispatch(Work(n=2), idempotency_key="k", tenant="acme")
        assert other.id != handles[0].id
        envelope = echo.envelope(Work(n=3))
        first = await runtime.dispatch(envelope)
        second = await runtime.dispatch(envelope)
        assert (first.id, first.existing, second.existing) == (second.id, False, True)


async def test_dispatch_many_is_atomic_and_identifies_the_invalid_envelope(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo).client() as runtime:
        await echo.dispatch(Work(n=1), idempotency_key="taken")
        good = [echo.envelope(Work(n=n)) for n in range(3)]
        bad = echo.envelope(Work(n=2), idempotency_key="taken")
        with pytest.raises(aj.IdempotencyConflict, match="Envelope 3"):
            await runtime.dispatch_many([*good, bad])
        with pytest.raises(aj.errors.UnknownQueue, match="Envelope 1"):
            await runtime.dispatch_many([good[0], good[1].model_copy(update={"queue": "nowhere"})])
        assert sum((await runtime.runs.counts()).states.values()) == 1
        assert len(await runtime.dispatch_many(good)) == 3
        assert await runtime.dispatch_many([]) == []


async def test_a_run_in_the_callers_transaction_exists_if_it_commits(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo) as runtime:
        async with AsyncSession(runtime.store.engine) as session:
            rolled_back = await echo.dispatch(Work(n=1), tx=session)
            await session.rollback()
            committed = await echo.dispatch(Work(n=2), tx=session)
            await session.commit()
        assert await committed.result(timeout=60) == 2
        with pytest.raises(aj.RunNotFound):
            await runtime.runs.get(rolled_back.id)


@pytest.mark.slow
async def test_rejects_transaction_on_another_database(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    url = f"sqlite+aiosqlite:///{tmp_path}/other.db"
    async with make_runtime(echo):
        other = create_async_engine(url)
        async with AsyncSession(other) as session:
            with pytest.raises(aj.InvalidOption, match="another database"):  # It has no actorjobs tables yet.
                await echo.dispatch(Work(n=1), tx=session)
        async with aj.Runtime(store=f"sqlite:///{tmp_path}/other.db").client():
            pass  # Opening the runtime creates the tables.
        async with AsyncSession(other) as session:
            with pytest.raises(aj.InvalidOption, match="another database"):
                await echo.dispatch(Work(n=1), tx=session)
        await other.dispose()


@pytest.mark.slow
async def test_a_synchronous_session_works_too(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    async with make_runtime(echo) as runtime:
        engine = create_engine(f"sqlite:///{tmp_path}/runs.db")

        def in_thread() -> str:
            with Session(engine) as session:
                session.execute(text("SELECT 1"))
                handle = echo.dispatch_sync(Work(n=5), tx=session)
                session.commit()
                return handle.id

        run_id = await asyncio.to_thread(in_thread)
        engine.dispose()
        assert (await runtime.runs.wait(run_id, timeout=60)).result == 5
        with pytest.raises(aj.InvalidOption, match="tx must be a SQLAlchemy Session"):
            await echo.dispatch(Work(), tx="nonsense")  # type: ignore[arg-type]


@pytest.mark.slow
async def test_dispatch_sync_from_threads_only(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo):
        handle = await asyncio.to_thread(echo.dispatch_sync, Work(n=6))
        assert await handle.result(timeout=60) == 6
        with pytest.raises(aj.InvalidOption, match="await"):
            echo.dispatch_sync(Work())


def test_sync_client_works_without_an_event_loop(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    with runtime.client_sync():
        handle = echo.dispatch_sync(Work(n=7))
        run = runtime.run_sync(lambda: runtime.runs.get(handle.id))
        assert run.state is aj.RunState.QUEUED
    assert not runtime.is_open


async def test_perform_envelope_runs_inline(make_runtime: MakeRuntime) -> None:
    @aj.job("test:tenant")
    async def get_tenant(payload: Work) -> str | None:
        await asyncio.sleep(payload.n)
        return aj.current_tenant()

    runtime = make_runtime(get_tenant)
    assert await runtime.perform_envelope(get_tenant.envelope(Work(), tenant="acme")) == "acme"
    with pytest.raises(TimeoutError):
        await runtime.perform_envelope(get_tenant.envelope(Work(n=3600), timeout=0.05))
    with pytest.raises(aj.PayloadInvalid):
        await runtime.perform_envelope(get_tenant.envelope(Work()).model_copy(update={"payload": {"n": "x"}}))
    with pytest.raises(aj.errors.UnknownJob):
        await runtime.perform_envelope(echo.envelope(Work()))


async def test_delays_and_run_at_are_never_early(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo):
        delayed = await echo.dispatch(Work(n=1), delay=0.3)
        at = datetime.now(UTC) + timedelta(seconds=0.4)
        timed = await echo.dispatch(Work(n=2), run_at=at)
        past = await echo.dispatch(Work(n=3), run_at=datetime.now(UTC) - timedelta(days=1))
        distant = await echo.dispatch(Work(n=4), delay=3600)
        assert (await distant.run()).state is aj.RunState.SCHEDULED
        assert await past.result(timeout=60) == 3
        await delayed.result(timeout=60)
        await timed.result(timeout=60)
        first = await delayed.run()
        second = await timed.run()
    assert first.claimed_at is not None
    assert second.claimed_at is not None
    assert first.claimed_at - first.inserted_at >= timedelta(seconds=0.3)
    assert second.claimed_at >= at


@pytest.mark.slow
async def test_higher_priority_runs_start_first(make_runtime: MakeRuntime) -> None:
    order: list[int] = []

    @aj.job("test:order", queue="one")
    async def record(payload: Work) -> None:
        order.append(payload.n)

    runtime = make_runtime(record, queues={"one": 1})
    async with runtime.client():
        for n, priority in ((1, 1), (9, 9), (4, 4), (99, 9)):
            await record.dispatch(Work(n=n), priority=priority)
    async with runtime:
        while len(order) < 4:
            await asyncio.sleep(0.01)
    assert order == [9, 99, 4, 1]


@pytest.mark.slow
async def test_run_expires_if_not_started_in_time(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo) as runtime:
        await runtime.queues.pause("echo")
        handle = await echo.dispatch(Work(), expires_in=0.2)
        with pytest.raises(aj.RunFailed, match="expired"):
            await handle.result(timeout=60)
        assert (await handle.run()).expired_at is not None


@pytest.mark.slow
async def test_worker_applies_pause_resume_and_scale(make_runtime: MakeRuntime) -> None:
    async with make_runtime(wait_long, queues={"waiting": 1}) as runtime:
        await runtime.queues.pause("waiting", reason="maintenance")
        handle = await wait_long.dispatch(Work())
        await until(lambda: runtime.statistics()["waiting"].is_paused)
        explained = await runtime.runs.explain(handle.id)
        assert (explained.run.state, explained.status) == (aj.RunState.QUEUED, "paused")
        with pytest.raises(aj.errors.UnknownQueue, match="'waiting'"):
            await runtime.queues.pause("waitin")
        await runtime.queues.resume("waiting")
        assert await handle.result(timeout=60) == "waited"
        await runtime.queues.scale("waiting", 5)
        handles = await asyncio.gather(*(wait_long.dispatch(Work(n=600)) for _ in range(5)))
        await until(lambda: runtime.statistics()["waiting"].busy == 5)
        assert runtime.statistics()["waiting"].concurrency == 5
        await asyncio.gather(*(handle.cancel() for handle in handles))
        await runtime.queues.scale("waiting", 1)
        await until(lambda: runtime.statistics()["waiting"].concurrency == 1)


async def test_shutdown_finishes_short_runs_and_releases_the_rest(make_runtime: MakeRuntime) -> None:
    reasons: list[Any] = []
    started: list[str] = []
    may_finish = asyncio.Event()

    @aj.job("test:blocking")
    async def blocking(ctx: aj.JobContext) -> None:
        started.append(ctx.run_id)
        await may_finish.wait()

    @aj.job("test:endless")
    async def endless(ctx: aj.JobContext) -> None:
        started.append(ctx.run_id)
        try:
            await asyncio.Event().wait()
        finally:
            reasons.append(ctx.cancel_reason)

    async with make_runtime(blocking, grace=TIMEOUT_SECONDS):
        short = await blocking.dispatch()
        await until(lambda: short.id in started)
        asyncio.get_running_loop().call_later(0.2, may_finish.set)
    runtime = make_runtime(endless, grace=0.3)
    async with runtime:
        long = await endless.dispatch()
        await until(lambda: long.id in started)
        closing_started = time.monotonic()
    assert time.monotonic() - closing_started > 0.29
    assert reasons == [aj.CancelReason.SHUTDOWN]
    async with runtime.client():
        assert (await runtime.runs.get(short.id)).state is aj.RunState.SUCCEEDED
        run = await runtime.runs.get(long.id)
        [attempt] = await runtime.runs.attempts(long.id)
    assert (run.state, run.attempt, run.failures) == (aj.RunState.QUEUED, 1, 0)
    assert attempt.outcome is aj.types.Outcome.INTERRUPTED


async def test_app_context_is_entered_once_and_exited_in_the_same_task(make_runtime: MakeRuntime) -> None:
    seen: list[Any] = []

    @asynccontextmanager
    async def services() -> Any:
        seen.append(asyncio.current_task())
        async with asyncio.timeout(None):
            yield {"name": "app"}
        seen.append(asyncio.current_task())

    @aj.job("test:app")
    async def use(ctx: aj.JobContext[dict[str, str]], n: int) -> str:
        return ctx.app["name"]

    runtime = make_runtime(use, context=services)
    await runtime.open()
    assert [await (await use.dispatch(n)).result(timeout=60) for n in range(3)] == ["app"] * 3
    await asyncio.create_task(runtime.close())
    assert len(seen) == 2
    assert seen[0] is seen[1]


async def test_app_context_error_propagates_from_open(make_runtime: MakeRuntime) -> None:
    @asynccontextmanager
    async def broken() -> Any:
        raise ConnectionRefusedError("no database")
        yield

    runtime = make_runtime(echo, context=broken)
    with pytest.raises(ConnectionRefusedError):
        await runtime.open()
    assert not runtime.is_open


async def test_run_is_found_by_id_suffix(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    async with make_runtime(echo).client() as runtime:
        ids = [f"01a00000-0000-7000-8000-{suffix}" for suffix in ("00000001abcd", "00000002abcd", "0000000000ff")]
        await runtime.dispatch_many([echo.envelope(Work()).model_copy(update={"id": run_id}) for run_id in ids])
        for suffix in ("1abcd", "00000001ABCD", ids[0]):
            assert await runtime.runs.find(suffix) == ids[0]
        with pytest.raises(aj.InvalidOption, match=f"{ids[1]}, {ids[0]}. Provide the full ID"):
            await runtime.runs.find("abcd")
        for unknown in ("beef", "0123456789ab", "0ff", "nonsense", "%abcd", ""):
            with pytest.raises(aj.RunNotFound):
                await runtime.runs.find(unknown)
        monkeypatch.setattr(pagination, "FIRST_WINDOW", 1)
        monkeypatch.setattr(runs, "MAX_FIND_SECONDS", 0.0)
        for suffix in ("00ff", "0000000000ff", "2abcd"):
            with pytest.raises(aj.InvalidOption, match="too many runs"):
                await runtime.runs.find(suffix)
        assert await runtime.runs.find("00000002abcd") == ids[1]


async def test_managing_runs(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo).client() as runtime:
        handles = [await echo.dispatch(Work(n=n), tags=["t"], tenant="acme") for n in range(5)]
        page = await runtime.runs.list(limit=2, tenant="acme", state="queued")
        assert [run.id for run in page] == [handles[4].id, handles[3].id]
        assert (await runtime.runs.list(limit=2, cursor=page.cursor))[0].id == handles[2].id
        moved = await runtime.runs.reschedule(handles[0].id, datetime.now(UTC) + timedelta(hours=1))
        assert moved.state is aj.RunState.SCHEDULED
        canceled = await handles[1].cancel()
        assert canceled.state is aj.RunState.CANCELED
        with pytest.raises(aj.RunStateConflict):
            await runtime.runs.reschedule(handles[1].id, datetime.now(UTC))
        reopened = await runtime.runs.retry(handles[1].id, reason="after all")
        assert reopened.state is aj.RunState.QUEUED
        with pytest.raises(aj.RunStateConflict, match=r"but it is queued\. .* reschedule it"):
            await runtime.runs.retry(handles[1].id)
        with pytest.raises(aj.RunStateConflict, match="only a finished run can be replayed"):
            await runtime.runs.replay(handles[2].id)
        await handles[2].cancel()
        again = await runtime.runs.replay(handles[2].id)
        assert (await again.run()).replay_of == handles[2].id
        await runtime.runs.delete(handles[3].id)
        for missing in (handles[3].id, "nope", "' OR 1=1 --", "\x00", ""):
            with pytest.raises(aj.RunNotFound):
                await runtime.runs.get(missing)
        for invalid in (0, -1, 10**9, True):
            with pytest.raises(aj.InvalidOption):
                await runtime.runs.list(limit=invalid)
        with pytest.raises(aj.InvalidOption, match="state"):
            await runtime.runs.list(state="done")
        with pytest.raises(aj.ResultTimeout, match="No active worker is consuming queue echo"):
            await handles[4].result(timeout=0.1)


@pytest.mark.slow
async def test_events_stream_until_the_run_finishes(make_runtime: MakeRuntime) -> None:
    progress_seen = asyncio.Event()

    @aj.job("test:steps", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.05)))
    async def steps(payload: Work, ctx: aj.JobContext) -> None:
        await ctx.progress(0.5, "half")
        await progress_seen.wait()
        if ctx.attempt == 1:
            raise ValueError

    async with make_runtime(steps):
        handle = await steps.dispatch(Work())
        events: list[str] = []
        async for entry in handle.events():
            events.append(entry.event)
            if entry.event == "progress":
                progress_seen.set()
    assert [event for event in events if event != "progress"] == [
        "accepted",
        "started",
        "failed",
        "started",
        "succeeded",
    ]
    assert "progress" in events


@pytest.mark.slow
async def test_results_are_awaited_across_processes(make_runtime: MakeRuntime) -> None:
    other = make_runtime(echo)
    async with make_runtime(echo), other.client():
        with other.override():
            handle = await echo.dispatch(Work(n=8))
            assert await handle.result(timeout=60) == 8


@pytest.mark.slow
async def test_handle_works_after_the_runtime_reopens(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    async with runtime:
        handle = await echo.dispatch(Work(n=1))
        await handle.result(timeout=60)
    with pytest.raises(aj.errors.NoRuntime):
        await handle.run()
    async with runtime.client():
        assert (await handle.run()).result == 1


async def test_built_envelope_is_revalidated_only_if_copied_or_changed(make_runtime: MakeRuntime) -> None:
    validated: list[int] = []

    class Counted(BaseModel):
        n: int

        @field_validator("n")
        @classmethod
        def count(cls, n: int) -> int:
            validated.append(n)
            return n

    @aj.job("test:counted")
    async def counted(payload: Counted) -> None: ...

    async with make_runtime(counted).client() as runtime:
        built = [counted.envelope(Counted(n=1)), runtime.envelope("test:counted", {"n": 2})]
        before = len(validated)
        assert before >= 4  # Each payload is validated when built and again when decoded.
        await runtime.dispatch_many(built)
        await runtime.dispatch(counted.envelope(Counted(n=3)))
        assert len(validated) == before + 2
        await runtime.dispatch_many([envelope.model_copy(update={"id": new_id()}) for envelope in built])
        assert len(validated) == before + 4
        changed = counted.envelope(Counted(n=4))
        for invalid in ("no number", object(), {1: 2}):
            changed.payload["n"] = invalid
            for dispatch in (runtime.dispatch_many([changed]), runtime.dispatch(changed)):
                with pytest.raises(aj.PayloadInvalid):
                    await dispatch


@pytest.mark.slow
async def test_closing_leaks_no_tasks_or_threads(make_runtime: MakeRuntime) -> None:
    await asyncio.sleep(0)
    tasks = len(asyncio.all_tasks())
    threads = {thread.name for thread in threading.enumerate()}
    for _ in range(3):
        async with make_runtime(echo, wait_long):
            await (await echo.dispatch(Work())).result(timeout=60)
    await until(lambda: len(asyncio.all_tasks()) == tasks)
    left = {thread.name for thread in threading.enumerate()} - threads
    assert not {name for name in left if name.startswith("actorjobs-heartbeat")}


@pytest.mark.slow
@pytest.mark.parametrize("performs", [True, False])
async def test_close_finishes_despite_continuous_dispatching(make_runtime: MakeRuntime, performs: bool) -> None:
    runtime = make_runtime(echo)

    async def dispatch_forever() -> None:
        while True:
            await runtime.dispatch(echo, Work())

    async with asyncio.timeout(60):
        async with runtime if performs else runtime.client():
            dispatching = asyncio.create_task(dispatch_forever())
            await asyncio.sleep(0.1)
        with pytest.raises(aj.errors.NoRuntime):
            await dispatching


async def test_waiting_ends_when_the_runtime_closes(make_runtime: MakeRuntime) -> None:
    async def follow(run: aj.RunHandle[int]) -> None:
        async for _ in run.events():
            followed.set()

    followed = asyncio.Event()
    async with make_runtime(echo).client():
        run = await echo.dispatch(Work())
        waiting = [asyncio.create_task(run.result()), asyncio.create_task(follow(run))]
        await followed.wait()
    async with asyncio.timeout(60):
        errors = await asyncio.gather(*waiting, return_exceptions=True)
    assert [type(error) for error in errors] == [aj.errors.NoRuntime] * 2


@pytest.mark.slow
async def test_only_some_concurrent_result_timeouts_include_a_diagnosis(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo).client():
        run = await echo.dispatch(Work())
        errors = await asyncio.gather(*(run.result(timeout=0.05) for _ in range(50)), return_exceptions=True)
    assert {type(error) for error in errors} == {aj.ResultTimeout}
    assert any("No active worker is consuming queue echo" in str(error) for error in errors)
    assert any("It is queued. Use `runs explain` for details." in str(error) for error in errors)


def _dispatch_into(results: Any, store: str) -> None:
    try:
        results.put(echo.dispatch_sync(Work(n=1)).id)
    except aj.errors.NoRuntime as error:
        results.put(str(error))
    try:
        with aj.Runtime(store=store, jobs=[echo]).client_sync():
            results.put(echo.dispatch_sync(Work(n=1)).id)
    except aj.InvalidOption as error:
        results.put(str(error))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_process_opens_its_own_runtime(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    forking = multiprocessing.get_context("fork")

    def dispatch_in_fork(store: str) -> tuple[str, str]:
        results = forking.Queue()
        child = forking.Process(target=_dispatch_into, args=(results, store))
        child.start()
        first = results.get(timeout=60)
        second = results.get(timeout=60)
        child.join()
        return first, second

    async with make_runtime(echo) as runtime:
        message, run_id = await asyncio.to_thread(dispatch_in_fork, f"sqlite:///{tmp_path}/other.db")
        assert "was forked after its runtime was opened" in message
        assert is_run_id(run_id)
        _, message = await asyncio.to_thread(dispatch_in_fork, runtime.settings.store_url)
        assert "open, which SQLite does not support" in message
        assert await (await echo.dispatch(Work(n=2))).result(timeout=60) == 2


@pytest.mark.slow
async def test_run_dispatched_by_a_handler_is_its_child(make_runtime: MakeRuntime) -> None:
    @aj.job("test:parent", queue="echo")
    async def parent() -> list[str]:
        return [(await echo.dispatch(Work())).id, (await aj.current_context().dispatch(echo, Work())).id]

    async with make_runtime(echo, parent) as runtime:
        run = await parent.dispatch()
        children = await run.result(timeout=60)
        assert {(await runtime.runs.get(child)).parent for child in children} == {run.id}
        assert [child.id for child in await runtime.runs.list(parent=run.id)] == sorted(children, reverse=True)
