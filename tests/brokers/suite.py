"""The broker conformance suite, which every broker and store pair must pass.

    class TestMyPair(BrokerSuite):
        @pytest.fixture
        def pair(self, my_store_url, my_broker_url) -> Pair:
            return Pair(store=my_store_url, broker=my_broker_url)

The tests use only `Runtime` and run in real time. They require pytest and pytest-asyncio.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any, ClassVar

import pytest
import pytest_asyncio
from pydantic import BaseModel

from actorjobs._jobs.declare.function import job
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.options.queue import Queue
from actorjobs._model.retry import Fixed, Retry
from actorjobs._model.run import Outcome, RunState
from actorjobs._runtime.runtime import Runtime
from actorjobs.errors import Snooze
from tests.support.waiting import until

SOON = 0.3


@dataclass(frozen=True, slots=True, kw_only=True)
class Pair:
    """A store and the broker to test with it."""

    store: str
    broker: str
    namespace: str = "default"


class Work(BaseModel):
    """Instructions for the suite's handler."""

    fail: int = 0
    snooze: int = 0
    duration: float = 0.0
    hangs: bool = False
    """Whether the first attempt blocks until it is canceled."""


@dataclass
class Seen:
    """Handler activity, recorded independently of the runtime."""

    starts: dict[str, list[datetime]] = field(default_factory=lambda: defaultdict(list))
    running: int = 0
    max_running: int = 0


@job("suite:work", queue="work", retry=Retry(attempts=3, backoff=Fixed(0.4)))
async def work(payload: Work, ctx: JobContext[Seen]) -> str:
    """Record the attempt and follow the payload's instructions."""
    seen = ctx.app
    seen.starts[ctx.run_id].append(datetime.now(UTC))
    seen.running += 1
    seen.max_running = max(seen.max_running, seen.running)
    try:
        if payload.duration:
            await asyncio.sleep(payload.duration)
        if payload.hangs and ctx.attempt == 1:
            await asyncio.Event().wait()
        if ctx.attempt <= payload.snooze:
            raise Snooze(0.3)
        if ctx.attempt <= payload.fail:
            raise RuntimeError("Simulated failure.")
    finally:
        seen.running -= 1
    return f"attempt {ctx.attempt}"


@job("suite:newer", queue="work")
async def newer(payload: Work, ctx: JobContext[Seen]) -> str:
    """Stand in for a job that older workers do not have."""
    return "registered"


Open = Callable[..., Awaitable[Runtime]]


@asynccontextmanager
async def busy_worker(serve: Open, client: Runtime, seen: Seen) -> AsyncGenerator[None]:
    """Start a worker whose only slot is occupied until the block ends."""
    await serve(concurrency=1)
    blocker = await client.dispatch(work, Work(hangs=True))
    await until(lambda: blocker.id in seen.starts)
    yield
    await blocker.cancel()


class BrokerSuite:
    """The behavior that a broker must provide on every store."""

    pytestmark = pytest.mark.asyncio
    JOBS: ClassVar[list[Any]] = [work]

    @pytest.fixture
    def pair(self) -> Pair:
        raise NotImplementedError("Subclasses must provide the store and the broker.")

    @pytest.fixture
    def seen(self) -> Seen:
        return Seen()

    @pytest_asyncio.fixture
    async def serve(self, pair: Pair, seen: Seen) -> AsyncGenerator[Open]:
        """Yield a function that opens a runtime with pools, which acts as a worker."""
        async with AsyncExitStack() as stack:

            async def serve(*, jobs: list[Any] | None = None, concurrency: int = 10, grace: float = 5.0) -> Runtime:
                queues: dict[str, int | Queue] = {"work": concurrency, "b": 5, "a.b": 5}
                runtime = Runtime(
                    store=pair.store,
                    broker=pair.broker,
                    namespace=pair.namespace,
                    jobs=self.JOBS if jobs is None else jobs,
                    queues=queues,
                    context=lambda: nullcontext(seen),
                    grace=grace,
                )
                await runtime.open()
                stack.push_async_callback(runtime.close)
                return runtime

            yield serve

    @pytest_asyncio.fixture
    async def client(self, pair: Pair) -> AsyncGenerator[Runtime]:
        """Yield a client runtime, which performs no runs."""
        runtime = Runtime(
            store=pair.store,
            broker=pair.broker,
            namespace=pair.namespace,
            jobs=[*self.JOBS, newer],
            queues={"b": 1, "a.b": 1},
        )
        async with runtime.client():
            yield runtime

    @pytest.mark.slow
    @pytest.mark.quick_everywhere
    async def test_run_dispatched_by_another_process_is_performed_once(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        await serve()
        await serve()
        handles = [await client.dispatch(work, Work()) for _ in range(20)]
        handles += await client.dispatch_many([client.envelope("suite:work", {}) for _ in range(180)])
        assert {await handle.result(timeout=60) for handle in handles} == {"attempt 1"}
        assert Counter(len(times) for times in seen.starts.values()) == {1: 200}

    async def test_queue_concurrency_is_not_exceeded(self, serve: Open, client: Runtime, seen: Seen) -> None:
        await serve(concurrency=3)
        hanging = [await client.dispatch(work, Work(hangs=True)) for _ in range(3)]
        await until(lambda: seen.running == 3)
        handles = [await client.dispatch(work, Work(duration=0.05)) for _ in range(30)]
        for handle in hanging:
            await handle.cancel()
        for handle in handles:
            await handle.result(timeout=60)
        assert seen.max_running == 3

    @pytest.mark.quick_everywhere
    async def test_failures_are_retried_no_earlier_than_their_backoff(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        await serve()
        handle = await client.dispatch(work, Work(fail=2))
        doomed = await client.dispatch(work, Work(fail=9))
        assert await handle.result(timeout=60) == "attempt 3"
        attempts = await client.runs.attempts(handle.id)
        assert [attempt.outcome for attempt in attempts] == [Outcome.FAILED, Outcome.FAILED, Outcome.SUCCEEDED]
        for before, after in pairwise(attempts):
            assert before.ended_at is not None
            assert after.started_at is not None
            waited = (after.started_at - before.ended_at).total_seconds()
            assert waited >= 0.4
        assert (await client.runs.wait(doomed.id, timeout=60)).state is RunState.DEAD_LETTERED

    @pytest.mark.slow
    async def test_short_delays_do_not_wait_behind_a_long_delay(self, serve: Open, client: Runtime, seen: Seen) -> None:
        await serve()
        first_delay = 600
        first = await client.dispatch(work, Work(), delay=first_delay)
        delays = [0.03, 0.1, 0.25, 0.5, 0.77, 1.0, 1.5]
        handles = {delay: await client.dispatch(work, Work(), delay=delay) for delay in reversed(delays)}
        for delay, handle in handles.items():
            run = await client.runs.wait(handle.id, timeout=60)
            assert run.claimed_at is not None
            late = (run.claimed_at - run.available_at).total_seconds()
            assert 0 <= late < first_delay, (delay, late)
            assert abs((run.available_at - run.inserted_at).total_seconds() - delay) < 0.001
        assert (await first.run()).state is RunState.SCHEDULED

    @pytest.mark.slow
    async def test_scheduled_run_can_be_moved_earlier_or_later(self, serve: Open, client: Runtime, seen: Seen) -> None:
        async with busy_worker(serve, client, seen):
            sooner = await client.dispatch(work, Work(), delay=600)
            later = await client.dispatch(work, Work(), run_at=datetime.now(UTC) + timedelta(seconds=SOON))
            await client.runs.reschedule(later.id, datetime.now(UTC) + timedelta(seconds=600))
        # This is after the original time of `later`, which would therefore start first.
        await client.runs.reschedule(sooner.id, datetime.now(UTC) + timedelta(seconds=SOON))
        assert await sooner.result(timeout=60) == "attempt 1"
        assert later.id not in seen.starts
        await client.runs.reschedule(later.id, datetime.now(UTC))
        assert await later.result(timeout=60) == "attempt 1"

    @pytest.mark.slow
    async def test_run_canceled_while_waiting_never_starts(self, serve: Open, client: Runtime, seen: Seen) -> None:
        async with busy_worker(serve, client, seen):
            handle = await client.dispatch(work, Work(), delay=SOON)
            assert (await handle.cancel()).state is RunState.CANCELED
        due_afterwards = await client.dispatch(work, Work(), delay=SOON)
        await due_afterwards.result(timeout=60)
        assert handle.id not in seen.starts
        await client.runs.retry(handle.id)
        assert await handle.result(timeout=60) == "attempt 1"

    @pytest.mark.slow
    async def test_run_on_another_worker_is_canceled(self, serve: Open, client: Runtime, seen: Seen) -> None:
        await serve()
        handle = await client.dispatch(work, Work(hangs=True))
        await until(lambda: handle.id in seen.starts)
        await handle.cancel(reason="no longer needed")
        run = await client.runs.wait(handle.id, timeout=60)
        assert (run.state, run.reason) == (RunState.CANCELED, "no longer needed")

    async def test_paused_queue_starts_no_runs_until_resumed(self, serve: Open, client: Runtime, seen: Seen) -> None:
        worker = await serve()
        await client.queues.pause("work", reason="maintenance")
        await until(lambda: worker.statistics()["work"].is_paused)
        handles = [await client.dispatch(work, Work()) for _ in range(5)]
        expiring = await client.dispatch(work, Work(), expires_in=0.2)
        assert (await client.runs.wait(expiring.id, timeout=60)).state is RunState.EXPIRED
        assert not seen.starts
        await client.queues.resume("work")
        assert [await handle.result(timeout=60) for handle in handles] == ["attempt 1"] * 5
        assert expiring.id not in seen.starts

    @pytest.mark.slow
    async def test_scaling_a_queue_raises_its_concurrency(self, serve: Open, client: Runtime, seen: Seen) -> None:
        await serve(concurrency=1)
        await client.queues.scale("work", 4)
        handles = [await client.dispatch(work, Work(hangs=True)) for _ in range(5)]
        await until(lambda: seen.running == 4)
        for handle in handles:
            await handle.cancel()

    async def test_snooze_does_not_count_as_a_failure(self, serve: Open, client: Runtime, seen: Seen) -> None:
        await serve()
        handle = await client.dispatch(work, Work(snooze=2))
        assert await handle.result(timeout=60) == "attempt 3"
        assert (await handle.run()).failures == 0

    @pytest.mark.slow
    async def test_run_released_at_shutdown_continues_on_another_worker(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        first = await serve(grace=0.0)
        handle = await client.dispatch(work, Work(hangs=True))
        await until(lambda: handle.id in seen.starts)
        await first.close()
        run = await handle.run()
        assert (run.state, run.failures) == (RunState.QUEUED, 0)
        await serve()
        assert await handle.result(timeout=60) == "attempt 2"
        assert [attempt.outcome for attempt in await client.runs.attempts(handle.id)] == [
            Outcome.INTERRUPTED,
            Outcome.SUCCEEDED,
        ]

    @pytest.mark.slow
    async def test_unknown_job_waits_for_a_worker_that_has_it(self, serve: Open, client: Runtime, seen: Seen) -> None:
        older = await serve()
        handle = await client.dispatch(newer, Work())
        plain = await client.dispatch(work, Work())
        assert await plain.result(timeout=60) == "attempt 1"
        run = await handle.run()
        assert run.state is RunState.QUEUED
        assert run.attempt == 0
        await older.close()
        await serve(jobs=[work, newer])
        assert await handle.result(timeout=60) == "registered"

    @pytest.mark.slow
    async def test_queues_with_the_same_suffix_are_kept_separate(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        await serve()
        handles = [
            await client.dispatch(work, Work(), queue=queue, delay=delay)
            for queue in ("b", "a.b")
            for delay in (0.0, 0.3)
        ]
        for handle in handles:
            await handle.result(timeout=60)
        assert Counter(len(times) for times in seen.starts.values()) == {1: 4}

    async def test_concurrent_dispatches_with_one_idempotency_key_create_one_run(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        await serve()
        handles = await asyncio.gather(
            *(client.dispatch(work, Work(), idempotency_key="order-1", delay=0.2) for _ in range(20))
        )
        assert len({handle.id for handle in handles}) == 1
        assert await handles[0].result(timeout=60) == "attempt 1"
        assert len(seen.starts[handles[0].id]) == 1

    @pytest.mark.slow
    async def test_transactional_dispatch_is_performed_only_after_commit(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        await serve()
        async with client.store.engine.connect() as connection:
            await connection.begin()
            committed = await client.dispatch(work, Work(), tx=connection)
            await asyncio.sleep(0.2)
            assert committed.id not in seen.starts
            await connection.commit()
            await connection.begin()
            rolled_back = await client.dispatch(work, Work(), tx=connection)
            await connection.rollback()
        assert await committed.result(timeout=60) == "attempt 1"
        assert rolled_back.id not in seen.starts

    async def test_dead_letters_are_retried_and_finished_runs_replayed(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        await serve()
        dead = await client.dispatch(work, Work(fail=3))
        done = await client.dispatch(work, Work())
        assert (await client.runs.wait(dead.id, timeout=60)).state is RunState.DEAD_LETTERED
        await done.result(timeout=60)
        await client.runs.retry(dead.id)
        replayed = await client.runs.replay(done.id, again=True)
        assert await dead.result(timeout=60) == "attempt 4"
        assert await replayed.result(timeout=60) == "attempt 1"

    async def test_runs_dispatched_before_a_worker_starts_are_performed(
        self, serve: Open, client: Runtime, seen: Seen
    ) -> None:
        handles = [await client.dispatch(work, Work()) for _ in range(10)]
        later = await client.dispatch(work, Work(), delay=0.3)
        await asyncio.sleep(0.5)
        await serve()
        for handle in [*handles, later]:
            assert await handle.result(timeout=60) == "attempt 1"

    async def test_job_is_dispatched_by_reference(self, serve: Open, client: Runtime, seen: Seen) -> None:
        await serve()
        ref: JobRef[Work, str] = JobRef("suite:work", Work, str, queue="work")
        handle: RunHandle[str] = await client.dispatch(ref, Work())
        assert await handle.result(timeout=60) == "attempt 1"
