"""A worker keeps the claim of a run while the run's thread is still executing."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._engine.executor import Executor
from actorjobs._model.run import CancelReason
from actorjobs._runtime.internals import get_session
from tests.conftest import MakeRuntime
from tests.support.fleet import Fleet
from tests.support.waiting import TIMEOUT_SECONDS, until

KINDS = ["function", "class", "chunk", "step", "step in def handler"]
TIMEOUT = 30
PAST_TIMEOUT = 45
PAST_WAIT = TIMEOUT + 310


class Item(BaseModel):
    number: int = 1


class Work:
    """A function whose first call blocks until `finish` is set."""

    def __init__(self, finish: threading.Event) -> None:
        self.events: list[str] = []
        self.finish = finish

    def call(self) -> None:
        self.events.append("start")
        if len(self.events) == 1:
            self.finish.wait(TIMEOUT_SECONDS)
        self.events.append("end")

    async def start(self, job: Any) -> Any:
        run = await job.dispatch(Item())
        await until(lambda: self.events)
        return run


@pytest.fixture
def work(finish: threading.Event) -> Work:
    return Work(finish)


def declare(kind: str, work: Work, **options: Any) -> Any:
    def function(item: Item) -> None:
        work.call()

    def chunk(items: list[Item]) -> None:
        work.call()

    async def step(item: Item, ctx: aj.DurableContext) -> None:
        await ctx.step("work", work.call)

    def sync_step(item: Item, ctx: aj.DurableContext) -> None:
        ctx.step_sync("work", work.call)

    options["retry"] = aj.Retry(2, backoff=aj.Fixed(0))
    if kind == "class":

        class Job(aj.Job[Item, None]):
            name = "test:work"
            retry = options["retry"]
            limits = options.get("limits", ())
            timeout = options.get("timeout")

            def perform(self, payload: Item, ctx: aj.JobContext) -> None:
                work.call()

        return Job
    if kind == "chunk":
        options["chunk"] = aj.Chunk(2, wait=0)
    handlers: dict[str, Any] = {"function": function, "chunk": chunk, "step": step, "step in def handler": sync_step}
    return aj.job("test:work", **options)(handlers[kind])


@aj.job("test:unrelated")
async def unrelated() -> None:
    pass


def get_executor(runtime: aj.Runtime) -> Executor:
    worker = get_session(runtime).worker
    assert worker is not None
    return worker.executor


def lose_lease(runtime: aj.Runtime) -> None:
    get_executor(runtime).cancel_all(CancelReason.LOST)
    get_executor(runtime).abandon_all(CancelReason.LOST)


async def assert_held(runtime: aj.Runtime, run_id: str, attempt: int = 1) -> None:
    await (await unrelated.dispatch()).result()
    run = await runtime.runs.get(run_id)
    assert (run.state, run.attempt) == (aj.RunState.RUNNING, attempt)


@pytest.fixture
def open_runtime(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> MakeRuntime:
    return lambda job, **options: make_runtime(job, unrelated, clock=clock, queues={"default": 1}, **options)


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
async def test_a_timed_out_thread_keeps_its_key_but_not_its_slot(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work, kind: str
) -> None:
    job = declare(kind, work, limits=aj.Concurrency(1), timeout=TIMEOUT)
    async with open_runtime(job) as runtime:
        first = await work.start(job)
        second = await job.dispatch(Item())
        await clock.advance(PAST_WAIT)
        await assert_held(runtime, first.id)
        work.finish.set()
        await first.result()
        await second.result()
    assert work.events == ["start", "end"] * 2


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
async def test_the_result_of_a_thread_is_recorded_after_a_lost_lease(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work, kind: str
) -> None:
    job = declare(kind, work)
    async with open_runtime(job) as runtime:
        run = await work.start(job)
        lose_lease(runtime)
        await clock.advance(10)
        await assert_held(runtime, run.id)
        work.finish.set()
        await run.result()
    assert work.events == ["start", "end"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
async def test_without_keys_a_hung_thread_is_retried_even_after_a_lost_lease(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work, kind: str
) -> None:
    job = declare(kind, work, limits=aj.Rate(100, per=1), timeout=TIMEOUT)
    async with open_runtime(job) as runtime:
        run = await work.start(job)
        lose_lease(runtime)
        await clock.advance(PAST_TIMEOUT)
        await assert_held(runtime, run.id)
        await clock.advance(PAST_WAIT - PAST_TIMEOUT)
        await run.result()
        assert work.events == ["start", "start", "end"]
        work.finish.set()


async def test_a_handler_does_not_compensate_beside_its_timed_out_step(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work
) -> None:
    def fail() -> None:
        work.call()
        raise ConnectionError

    @aj.job("test:work")
    async def job(item: Item, ctx: aj.DurableContext) -> None:
        try:
            await ctx.options(timeout=TIMEOUT, retry=aj.Retry(1)).step("work", fail)
        except aj.StepFailed:
            await ctx.compensate("undo", work.call)

    async with open_runtime(job) as runtime:
        run = await work.start(job)
        await clock.advance(PAST_TIMEOUT)
        await assert_held(runtime, run.id)
        work.finish.set()
        await run.result()
    assert work.events == ["start", "end"] * 2


async def test_a_thread_keeps_its_key_if_middleware_stops_waiting(open_runtime: MakeRuntime, work: Work) -> None:
    async def impatient(ctx: aj.JobContext, call_next: Any) -> None:
        call = asyncio.ensure_future(call_next())
        await until(lambda: work.events)
        call.cancel()

    job = declare("function", work, limits=aj.Concurrency(1))
    async with open_runtime(job, middleware=[impatient]) as runtime:
        run = await work.start(job)
        await assert_held(runtime, run.id)
        work.finish.set()
        await run.result()


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("kind", "limit"),
    [("function", aj.Ordered(by="number")), ("chunk", aj.Concurrency(1)), ("step", aj.Concurrency(1))],
)
async def test_an_operator_can_find_the_thread_and_release_its_key(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work, kind: str, limit: Any
) -> None:
    job = declare(kind, work, limits=limit, timeout=TIMEOUT)
    async with open_runtime(job) as runtime:
        first = await work.start(job)
        second = await job.dispatch(Item())
        await first.cancel()
        await clock.advance(PAST_TIMEOUT)
        await assert_held(runtime, first.id)
        await clock.advance(1)
        [finding] = [finding for finding in await runtime.diagnose() if finding.check == "handlers"]
        assert f"runs cancel {first.id} --force" in finding.advice
        assert 'isolation="process"' in finding.advice
        for run in (first, second):
            assert finding.advice in " ".join((await runtime.runs.explain(run.id)).reasons)

        await runtime.runs.cancel(first.id, force=True)
        await second.result()
        assert (await runtime.runs.get(first.id)).state is aj.RunState.CANCELED
        assert work.events == ["start", "start", "end"]
        work.finish.set()


async def test_a_rescued_run_does_not_start_beside_its_old_thread(sqlite_url: str, work: Work) -> None:
    job = declare("function", work)
    async with Fleet(sqlite_url, job, unrelated) as fleet:
        run = await job.dispatch(Item())
        host = await fleet.start()
        await until(lambda: work.events)
        await fleet.start(jobs=[unrelated])  # This worker can rescue the run, but cannot perform it.
        host.disconnect()
        await fleet.clock.advance(20)
        host.reconnect()
        await fleet.clock.advance(5)
        assert (await host.runtime.runs.get(run.id)).attempt == 2
        assert work.events == ["start"]
        work.finish.set()
        await host.runtime.runs.wait(run.id)
    assert work.events == ["start", "end"] * 2


@pytest.mark.slow_variants
@pytest.mark.parametrize(("on_lease_loss", "attempts"), [("cancel", 1), ("continue", 2)])
async def test_a_disconnected_worker_keeps_a_thread_from_the_workers_on_its_host(
    sqlite_url: str, work: Work, on_lease_loss: str, attempts: int
) -> None:
    job = declare("function", work)
    async with Fleet(sqlite_url, job, same_host=True, on_lease_loss=on_lease_loss) as fleet:
        run = await job.dispatch(Item())
        host = await fleet.start()
        await until(lambda: work.events)
        await fleet.start()
        host.disconnect()
        await fleet.clock.advance(17)
        assert (await run.run()).attempt == attempts
        work.finish.set()


async def test_forcing_one_run_of_a_healthy_chunk_does_not_release_the_others(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work
) -> None:
    job = declare("chunk", work, limits=aj.Concurrency(1), timeout=TIMEOUT)
    async with open_runtime(job) as runtime:
        first, second = await runtime.dispatch_many([job.envelope(Item()), job.envelope(Item())])
        await until(lambda: work.events)
        await runtime.runs.cancel(first.id, force=True)
        await clock.advance(PAST_TIMEOUT)
        await assert_held(runtime, second.id)
        work.finish.set()


async def test_the_clock_waits_for_a_blocked_thread_only_once(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._worker.idle.IO_SECONDS", 0.002)
    job = declare("function", work)
    async with open_runtime(job):
        await work.start(job)
        await clock.settle()
        monkeypatch.setattr("actorjobs._worker.idle.BUSY_SECONDS", 2 * TIMEOUT_SECONDS)
        await clock.advance(1)
        assert work.events == ["start"]
        work.finish.set()


async def test_a_held_thread_delays_neither_the_clock_nor_an_embedded_shutdown(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._worker.idle.BUSY_SECONDS", TIMEOUT_SECONDS)
    job = declare("function", work)
    async with open_runtime(job) as runtime:
        run = await work.start(job)
        lose_lease(runtime)
        await clock.advance(60)
        runtime.force_stop()
    async with runtime.client():
        assert (await runtime.runs.get(run.id)).state is aj.RunState.QUEUED
    assert work.events == ["start"]
    work.finish.set()
