"""A run waits for its timed-out thread, and the thread's value counts as a success."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable
from typing import Any

import anyio.from_thread
import pytest
from fastapi import Depends
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.integrations.fastapi import Dependencies
from actorjobs.testing import InlineDispatcher
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until

KINDS = ["function", "chunk", "step", "step in def handler", "step in branch"]
TIMEOUT = 30
PAST_TIMEOUT = 45
WAIT = 300


class Order(BaseModel):
    pass


class Invoice:
    """Work whose first call blocks until `finish` is set, and then ends with `late()`."""

    def __init__(self, finish: threading.Event) -> None:
        self.tenants: list[str | None] = []
        self.finish = finish
        self.late: Callable[[], object] = lambda: None

    @property
    def calls(self) -> int:
        return len(self.tenants)

    def send(self) -> int:
        self.tenants.append(aj.current_tenant())
        number = self.calls
        if number == 1:
            self.finish.wait(TIMEOUT_SECONDS)
            self.late()
        return number

    async def start(self, job: Any, **options: Any) -> Any:
        run = await job.options(**options).dispatch(Order())
        await until(lambda: self.calls)
        return run


@pytest.fixture
def invoice(finish: threading.Event) -> Invoice:
    return Invoice(finish)


def declare(kind: str, send: Callable[[], int]) -> Any:
    def function(order: Order) -> int:
        return send()

    def chunk(orders: list[Order]) -> list[int]:
        return [send()]

    async def step(order: Order, ctx: aj.DurableContext) -> int:
        return await ctx.step("send", send)

    def sync_step(order: Order, ctx: aj.DurableContext) -> int:
        return ctx.step_sync("send", send)

    async def branch(order: Order, ctx: aj.DurableContext) -> int:
        [number] = await ctx.gather(ctx.step("send", send))
        return number

    options: dict[str, Any] = {"timeout": TIMEOUT, "retry": aj.Retry(2, aj.Fixed(0))}
    if kind == "chunk":
        options["chunk"] = aj.Chunk(2, wait=0)
    handler: Any = dict(zip(KINDS, [function, chunk, step, sync_step, branch], strict=True))[kind]
    return aj.job("test:send", **options)(handler)


@pytest.fixture
def open_runtime(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> MakeRuntime:
    return lambda job, actor=None: make_runtime(job, clock=clock, queues={"default": aj.Queue(1, actor=actor)})


async def read_outcomes(runtime: aj.Runtime, run_id: str) -> list[str]:
    return [attempt.outcome for attempt in await runtime.runs.attempts(run_id)]


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
async def test_late_value_is_a_success_and_the_slot_is_free_meanwhile(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice, kind: str
) -> None:
    job = declare(kind, invoice.send)
    async with open_runtime(job) as runtime:
        run = await invoice.start(job, tenant="acme")
        await clock.advance(PAST_TIMEOUT)
        assert await (await job.options(tenant="globex").dispatch(Order())).result() == 2
        assert "still executing" in " ".join((await runtime.runs.explain(run.id)).reasons)
        invoice.finish.set()
        assert (await run.result(), await read_outcomes(runtime, run.id)) == (1, ["succeeded"])
    assert invoice.tenants == ["acme", "globex"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("late", [lambda: aj.current_context().check_canceled(), lambda: 1 / 0], ids=["check", "error"])
async def test_late_error_is_a_timeout(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice, kind: str, late: Any
) -> None:
    invoice.late = late
    job = declare(kind, invoice.send)
    async with open_runtime(job) as runtime:
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        assert invoice.calls == 1
        invoice.finish.set()
        assert (await run.result(), await read_outcomes(runtime, run.id)) == (2, ["timed_out", "succeeded"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS[::-1])
async def test_hung_thread_is_retried(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice, kind: str
) -> None:
    job = declare(kind, invoice.send)
    async with open_runtime(job) as runtime:
        run = await invoice.start(job)
        await clock.advance(TIMEOUT + WAIT - 1)
        assert invoice.calls == 1
        await clock.advance(7)
        assert (await run.result(), await read_outcomes(runtime, run.id)) == (2, ["timed_out", "succeeded"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
async def test_forced_cancellation_ends_the_wait(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice, kind: str
) -> None:
    job = declare(kind, invoice.send)
    async with open_runtime(job) as runtime:
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        await runtime.runs.cancel(run.id, force=True)
        await clock.advance(10)
        assert ((await runtime.runs.wait(run.id)).state, invoice.calls) == ("canceled", 1)


@pytest.mark.parametrize("kind", ["step", "step in def handler"])
async def test_timeout_of_a_step_counts_if_a_shutdown_ends_the_wait(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice, kind: str
) -> None:
    job = declare(kind, invoice.send)
    async with open_runtime(job) as runtime:
        run = await invoice.start(job, retry=aj.Retry(1))
        await clock.advance(PAST_TIMEOUT)
        runtime.force_stop()
    async with runtime.client():
        [step] = await runtime.runs.steps(run.id)
    assert (step.state, step.error and step.error.name) == ("failed", "AttemptTimedOut")


async def test_other_branches_finish_their_steps_but_start_none_without_a_slot(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice
) -> None:
    may_pack = asyncio.Event()
    events: list[tuple[str, int]] = []

    async def do(name: str) -> None:
        events.append((name, aj.current_context().attempt))
        await may_pack.wait()

    @aj.job("test:send")
    async def job(order: Order, ctx: aj.DurableContext) -> None:
        async def ship() -> None:
            await ctx.step("pack", do, "pack")
            await ctx.step("ship", do, "ship")

        await ctx.gather(ctx.options(timeout=TIMEOUT).step("send", invoice.send), ship())

    async with open_runtime(job):
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        may_pack.set()
        await clock.advance(1)
        invoice.finish.set()
        await run.result()
    assert (events, invoice.calls) == ([("pack", 1), ("ship", 2)], 1)


async def test_late_step_is_recorded_although_another_branch_has_ended_the_attempt(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice
) -> None:
    async def linger() -> None:
        if aj.current_context().attempt == 1:
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.Event().wait()

    @aj.job("test:send", timeout=TIMEOUT, retry=aj.Retry(2, aj.Fixed(0)))
    async def job(order: Order, ctx: aj.DurableContext) -> None:
        await ctx.gather(ctx.step("send", invoice.send), ctx.step("linger", linger))

    async with open_runtime(job) as runtime:
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        invoice.finish.set()
        await run.result()
        assert (await read_outcomes(runtime, run.id), invoice.calls) == (["timed_out", "succeeded"], 1)


async def test_coroutine_that_a_late_thread_returns_is_not_started(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice
) -> None:
    @aj.job("test:send", timeout=TIMEOUT, retry=aj.Retry(2, aj.Fixed(0)))
    async def job(order: Order, ctx: aj.DurableContext) -> Any:
        return await ctx.step("send", lambda: asyncio.sleep(0, invoice.send()))

    async with open_runtime(job):
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        invoice.finish.set()
        assert await run.result() == 2


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["step", "step in def handler", "function"])
@pytest.mark.parametrize(
    ("ending", "restarts", "is_replaced"),
    [("value", True, False), ("error", True, True), ("error", False, False), ("hang", False, True)],
)
async def test_actor_is_replaced_only_if_its_work_was_interrupted(
    open_runtime: MakeRuntime,
    clock: aj.VirtualClock,
    invoice: Invoice,
    kind: str,
    ending: str,
    restarts: bool,
    is_replaced: bool,
) -> None:
    class Mailer(aj.Actor):
        restart_on_cancel = restarts

        def on_start(self) -> None:  # A plain hook gives the actor one thread.
            pass

    actors: list[Mailer] = []

    def send() -> int:
        actors.append(aj.current_context().actor(Mailer))
        return invoice.send()

    if ending == "error":
        invoice.late = lambda: 1 / 0
    job = declare(kind, send)
    async with open_runtime(job, Mailer):
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        if ending == "hang":
            await clock.advance(WAIT)
        else:
            invoice.finish.set()
        await run.result()
        invoice.finish.set()
        await clock.advance(1)
        await (await job.dispatch(Order())).result()
        assert (actors[-1] is not actors[0]) is is_replaced


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["function", "step", "step in def handler"])
@pytest.mark.parametrize(("seconds", "ending"), [(PAST_TIMEOUT, "commit"), (PAST_TIMEOUT + WAIT, "roll back")])
async def test_dependency_commits_only_if_the_late_value_counts(
    open_runtime: MakeRuntime, clock: aj.VirtualClock, invoice: Invoice, kind: str, seconds: int, ending: str
) -> None:
    endings: list[str] = []

    async def get_session() -> AsyncGenerator[None]:
        try:
            yield
        except BaseException:
            endings.append("roll back")
            raise
        endings.append("commit")

    @aj.inject(Dependencies())
    def send(session: None = Depends(get_session)) -> int:
        return invoice.send()

    job = declare(kind, send)
    async with open_runtime(job):
        run = await invoice.start(job, retry=aj.Retry(1))
        await clock.advance(seconds)
        invoice.finish.set()
        await until(lambda: endings)
        assert endings == [ending]
        if ending == "commit":
            assert await run.result() == 1


@pytest.mark.slow_variants
@pytest.mark.parametrize(("kind", "method"), [("step", "record_step_in"), ("function", "complete_in")])
async def test_late_thread_can_record_its_value_in_a_transaction(
    every_url: str, clock: aj.VirtualClock, invoice: Invoice, kind: str, method: str
) -> None:
    async def record(ctx: aj.JobContext) -> None:
        async with runtime.store.engine.begin() as connection:
            await getattr(ctx, method)(connection, 7)

    invoice.late = lambda: anyio.from_thread.run(record, aj.current_context())
    job = declare(kind, invoice.send)
    async with aj.Runtime(store=every_url, jobs=[job], clock=clock) as runtime:
        run = await invoice.start(job)
        await clock.advance(PAST_TIMEOUT)
        invoice.finish.set()
        assert (await run.result(), invoice.calls) == (7, 1)


@pytest.mark.slow
async def test_harness_waits_for_a_late_thread(sqlite_url: str, invoice: Invoice) -> None:
    job = declare("step", invoice.send)
    async with JobHarness(job, store=sqlite_url) as harness:
        run = await invoice.start(job)
        await harness.advance(PAST_TIMEOUT)
        invoice.finish.set()
        assert await run.result(TIMEOUT_SECONDS) == 1


@pytest.mark.parametrize("kind", ["function", "step"])
async def test_inline_dispatcher_waits_for_a_late_thread(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._runtime.inline.perform.CANCEL_GRACE_SECONDS", 0)

    def send() -> int:
        with pytest.raises(aj.errors.AttemptCanceled):  # noqa: PT012
            while True:
                aj.current_context().check_canceled()
        return 1

    job = declare(kind, send)
    with InlineDispatcher(jobs=[job]):
        assert await (await job.options(timeout=0.05).dispatch(Order())).result() == 1
