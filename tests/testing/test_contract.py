"""Scenarios that must have the same outcome with a runtime and with the test doubles."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

import actorjobs as aj
from actorjobs._model.run import is_run_id, new_id
from actorjobs.testing import InlineDispatcher, RecordingDispatcher, fake_context
from actorjobs.testing.harness import JobHarness

calls: list[str] = []
keys: dict[str, int] = {}
"""A number for each `ctx.idempotency_key`, in the order of their first use."""
awaited: dict[str, aj.RunHandle[Any]] = {}
engines: list[AsyncEngine] = []
origin = ContextVar("origin", default="unset")
ERRORS: dict[str, Callable[[], BaseException]] = {
    "error": lambda: LookupError("wrong password hunter2hunter2"),
    "fail": lambda: aj.Fail("declined"),
    "cancel": lambda: aj.Cancel("unsubscribed"),
    "snooze": lambda: aj.Snooze(60),
    "retry later": lambda: aj.RetryLater(60),
}


def mask_ids(text: str) -> str:
    return re.sub("[0-9a-f-]{36}", "ID", text)


class Order(BaseModel):
    action: str = "succeed"
    password: str = "hunter2hunter2"


@aj.job("contract:work", retry=aj.Retry(attempts=3, backoff=aj.Fixed(60)))
async def work(order: Order, ctx: aj.JobContext) -> Order:
    calls.append(order.action)
    calls.append(f"key {keys.setdefault(ctx.idempotency_key, len(keys))}")
    if order.action in ERRORS:
        raise ERRORS[order.action]()
    match order.action:
        case "context":
            calls.append(f"{origin.get()} {aj.current_tenant()}")
            origin.set("handler")
        case "report":
            await ctx.progress(0.5, "Halfway")
            await ctx.checkpoint(page=2)
            await ctx.write_stream("text")
        case "invalid result":
            return object()
        case "failing child":
            await work.dispatch(Order(action="fail"))
        case "delayed child":
            awaited["child"] = await work.dispatch(Order(), delay=60)
        case "unique child":
            awaited["child"] = await work.dispatch(Order(), delay=60, unique=aj.Unique())
        case "grandchild":
            await work.dispatch(Order(action="delayed child"))
        case "later child":
            await work.dispatch(Order(), after=ctx.run_id)
            calls.append("returning")
        case "commit" | "no commit":
            async with AsyncSession(engines[0]) as session:
                await ctx.complete_in(session, Order(action="committed"))
                if order.action == "commit":
                    await session.commit()
    return Order(action="done")


@aj.job("contract:durable")
async def durable(order: Order, ctx: aj.DurableContext) -> None:
    async def charge() -> None:
        calls.append(order.action)
        if order.action in ERRORS:
            raise ERRORS[order.action]()

    await ctx.step("charge", charge)
    if order.action == "sleep":
        await ctx.sleep("pause", 3600)
    if order.action == "wait":
        await ctx.wait_for("approval", timeout=3600)


@aj.job("contract:waiter")
async def waiter(order: Order, ctx: aj.DurableContext) -> None:
    try:
        await ctx.wait_for(awaited[order.action])
    except (aj.RunFailed, aj.errors.ResultInvalid) as error:
        calls.append(mask_ids(f"{type(error).__name__}: {error}"))


@aj.job("contract:overrun", timeout=0.01, retry=aj.Retry(attempts=1))
def overrun(order: Order, ctx: aj.JobContext) -> None:
    while ctx.cancel_reason is None:
        time.sleep(0.005)
    if order.action == "stop":
        ctx.check_canceled()


@aj.job("contract:slow-step", timeout=0.05)
def slow_step(ctx: aj.DurableContext) -> None:
    ctx.step_sync("slow", time.sleep, 0.06)
    ctx.step_sync("next", calls.append, "next")


@aj.job("contract:slow-run", deadline=0.05)
def slow_run(ctx: aj.DurableContext) -> None:
    ctx.step_sync("slow", time.sleep, 0.06)
    ctx.step_sync("next", calls.append, "next")


@aj.job("contract:long-sleep", deadline=600)
def long_sleep(ctx: aj.DurableContext) -> None:
    ctx.sleep_sync("pause", 3600)
    ctx.step_sync("next", calls.append, "next")


@dataclass
class Subject:
    """A runtime or a double, with a function that lets it perform its due runs."""

    dispatcher: Any
    drain: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)

    async def dispatch(self, action: str = "succeed", job: Any = work, **options: Any) -> Any:
        return await self.send(self.dispatcher.dispatch(job, Order(action=action), **options))

    async def send(self, operation: Awaitable[Any]) -> Any:
        try:
            return await operation
        except aj.ActorJobsError as error:
            if isinstance(error, aj.RunStateConflict | aj.IdempotencyConflict):
                calls.append(re.sub(r"^Envelope \d+: ", "", mask_ids(str(error))))
            return type(error)
        finally:
            await self.drain()


Scenario = Callable[[Subject], Awaitable[list[Any]]]


def dispatching(*actions: str, **options: Any) -> Scenario:
    async def scenario(subject: Subject) -> list[Any]:
        return [await subject.dispatch(action, **options) for action in actions]

    return scenario


def chaining(*actions: str, cancel: bool = False, **options: Any) -> Scenario:
    async def scenario(subject: Subject) -> list[Any]:
        links = [(work.options(**options).step(Order(action=action)), work.step(), work.step()) for action in actions]
        handles = [await subject.send(aj.chain(*chain).dispatch()) for chain in links]
        if cancel:
            await subject.send(handles[0].cancel())
        return handles

    return scenario


async def same_envelope(subject: Subject) -> list[Any]:
    envelope = work.envelope(Order())
    return [await subject.send(subject.dispatcher.dispatch(envelope)) for _ in range(2)]


async def invalid_envelope(subject: Subject) -> list[Any]:
    changes = ({"payload": {"action": 1}}, {"priority": 10}, {"id": "7"})
    envelopes = [work.envelope(Order()).model_copy(update=change) for change in changes]
    return [await subject.send(subject.dispatcher.dispatch(envelope)) for envelope in envelopes]


async def key_per_tenant(subject: Subject) -> list[Any]:
    return [await subject.dispatch(idempotency_key="key", tenant=tenant) for tenant in "aba"]


async def canceled_key(subject: Subject) -> list[Any]:
    first = await subject.dispatch(delay=60, idempotency_key="key")
    await subject.send(first.cancel())
    return [first, await subject.dispatch(idempotency_key="key", on_failed_key="return")]


async def canceled_dependency(subject: Subject) -> list[Any]:
    first = await subject.dispatch(delay=60)
    second = await subject.dispatch(after=first)
    await subject.send(first.cancel("no need"))
    return [first, second]


async def canceled_dead_letter(subject: Subject) -> list[Any]:
    first = await subject.dispatch("fail")
    dependent = await subject.dispatch(after=first)
    await subject.send(first.cancel("no need"))
    return [first, dependent]


def canceling_parent(action: str, *, children: bool) -> Scenario:
    async def scenario(subject: Subject) -> list[Any]:
        parent = await subject.dispatch(action)
        unrelated = await subject.dispatch(delay=60)
        await subject.send(parent.cancel(children=children))
        return [parent, unrelated, awaited.pop("child")]

    return scenario


async def context_variables(subject: Subject) -> list[Any]:
    token = origin.set("caller")
    with aj.tenant("acme"):
        handles = [await subject.dispatch("context") for _ in range(2)]
    origin.reset(token)
    return handles


async def awaited_runs(subject: Subject) -> list[Any]:
    for action in ("fail", "cancel", "invalid result", "succeed", "snooze"):
        awaited[action] = await subject.dispatch(action)
    await subject.send(awaited["snooze"].cancel("no need"))
    for action in awaited:
        await subject.dispatch(action, waiter)
    return []


async def chain_beyond_deadline(subject: Subject) -> list[Any]:
    async def dispatch() -> Any:
        return await aj.chain(work.options(delay=3600).step(Order()), long_sleep.step()).dispatch()

    return [await subject.send(dispatch())]


async def rejected_chain(subject: Subject) -> list[Any]:
    await subject.dispatch(idempotency_key="taken")
    links = [work.options(idempotency_key=key).step(Order(action=key)) for key in ("free", "taken")]
    return [await subject.send(aj.chain(*links).dispatch()), await subject.dispatch(idempotency_key="free")]


async def transactions(subject: Subject) -> list[Any]:
    handles = []
    for connect in (partial(AsyncSession, engines[0]), engines[0].connect):
        for end in ("commit", "rollback"):
            async with connect() as tx:
                dispatch = partial(subject.dispatcher.dispatch, work, Order(), tx=tx, delay=60)
                handles.append(await dispatch())
                with suppress(LookupError):
                    async with tx.begin_nested():
                        handles.append(await dispatch())
                        raise LookupError
                await getattr(tx, end)()
    return handles


ACCEPTING = {
    "options": dispatching("succeed", priority=7, tags=["a"], meta={"b": 1}, tenant="c", timeout=60, expires_in=600),
    "delay": dispatching("succeed", delay=60),
    "same envelope": same_envelope,
    "invalid envelope": invalid_envelope,
    "key": dispatching("succeed", "succeed", "other", idempotency_key="key"),
    "key per tenant": key_per_tenant,
    "canceled key is returned": canceled_key,
    "unique": dispatching("succeed", "succeed", "error", "error", unique=aj.Unique()),
    "unique raises": dispatching("snooze", "snooze", unique=aj.Unique(on_conflict="raise")),
    "unique while queued": dispatching("succeed", "succeed", unique=aj.Unique(while_="queued")),
    "unique per period": dispatching("succeed", "succeed", "fail", "fail", unique=aj.Unique(period=366 * 86400)),
    "transactions": transactions,
}
PERFORMING = {
    "errors": dispatching(*ERRORS, "invalid result"),
    "last attempt": dispatching("error", "retry later", retry=aj.Retry(attempts=1)),
    "progress": dispatching("report"),
    "children": dispatching("failing child", "later child"),
    "complete_in": dispatching("commit", "no commit"),
    "failed key is returned": dispatching("fail", "fail", idempotency_key="key", on_failed_key="return"),
    "durable": dispatching("succeed", "cancel", job=durable),
    "durable key": dispatching("fail", "fail", job=durable, idempotency_key="key"),
    "chain": chaining("report", "fail", "cancel", "snooze"),
    "chain with a key": chaining("succeed", "succeed", idempotency_key="key"),
    "canceled chain": chaining("snooze", cancel=True),
    "rejected chain": rejected_chain,
    "canceled dependency": canceled_dependency,
    "chain beyond a deadline": chain_beyond_deadline,
    "expiry of a started run": dispatching("snooze", "error", expires_in=600),
    "context variables": context_variables,
    "awaited runs": awaited_runs,
    "canceled dead letter": canceled_dead_letter,
    "canceled descendants": canceling_parent("grandchild", children=True),
    "parent canceled without its unique child": canceling_parent("unique child", children=False),
}
UNCOMPARED_FIELDS = ("namespace", "traceparent", "trace_id", "claimed_by", "unique_digest")


async def describe(subject: Subject, handle: Any) -> dict[str, Any]:
    """Return all that a test can learn from a handle, without times and IDs."""
    run = handle if isinstance(handle, type) else await subject.send(handle.run())
    if isinstance(run, type):
        return {"error": run}
    fields = {name: value for name, value in asdict(run).items() if name not in UNCOMPARED_FIELDS}
    fields = {name: isinstance(value, datetime) or is_run_id(str(value)) or value for name, value in fields.items()}
    progress = await handle.progress()
    fields |= {
        "errors": [(error.name, error.attempt, "hunter2" in error.message) for error in run.errors],
        "reason": run.reason and mask_ids(run.reason),
        "parent": run.parent not in (None, getattr(subject.dispatcher, "run_id", None)),
        "is_blocked": run.is_blocked,
        "existing": handle.existing,
        "progress()": progress and progress["fraction"],
        "result()": await subject.send(handle.result(timeout=0)),
    }
    if fields["result()"] is not aj.ResultTimeout and not run.is_blocked:
        fields["events()"] = [(entry.event, entry.state, entry.attempt) async for entry in handle.events()]
        fields["read_stream()"] = [entry async for entry in handle.read_stream()]
    return fields


async def observe(scenario: Scenario, subject: Subject) -> dict[Any, Any]:
    calls.clear()
    keys.clear()
    runs = [await describe(subject, handle) for handle in await scenario(subject)]
    return {"calls": calls.copy()} | {(index, name): run[name] for index, run in enumerate(runs) for name in run}


def pop_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return and clear the warnings of dispatches and cancellations."""
    records = [record for record in caplog.records if record.name in ("actorjobs", "actorjobs.store")]
    caplog.clear()
    return [mask_ids(record.getMessage()) for record in records if record.levelname == "WARNING"]


@pytest.fixture(autouse=True)
async def _engine(sqlite_url: str) -> AsyncIterator[None]:
    engines.append(create_async_engine(sqlite_url.replace("sqlite:", "sqlite+aiosqlite:")))
    yield
    await engines.pop().dispose()


@pytest.mark.slow
@pytest.mark.parametrize("name", ACCEPTING | PERFORMING)
async def test_inline_dispatcher_matches_a_runtime(
    name: str, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    scenario = (ACCEPTING | PERFORMING)[name]
    origin.set("test")
    async with JobHarness(work, durable, waiter, long_sleep, store=sqlite_url) as harness:
        expected = await observe(scenario, Subject(harness.runtime, harness.drain))
    warnings = pop_warnings(caplog)
    with InlineDispatcher(on_error=lambda error, job: None) as inline:
        assert await observe(scenario, Subject(inline)) == expected
    assert pop_warnings(caplog) == warnings


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ACCEPTING)
async def test_recording_doubles_match_a_runtime_without_workers(name: str, sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[work]).client() as client:
        expected = await observe(ACCEPTING[name], Subject(client))
    for double in (RecordingDispatcher(), fake_context()):
        assert await observe(ACCEPTING[name], Subject(double)) == expected


@pytest.mark.parametrize(
    "options", [{"limits": [aj.Rate(1, per=60)]}, {"isolation": "process"}, {"chunk": aj.Chunk(2)}]
)
async def test_options_that_need_a_worker_are_refused(options: dict[str, Any]) -> None:
    job = aj.job("contract:refused", **options)(handle_chunk if "chunk" in options else handle_one)
    with InlineDispatcher(jobs=[job]), pytest.raises(aj.InvalidOption, match=f"{min(options)}=.*job_harness"):
        await job.dispatch(Order())


async def handle_one(order: Order) -> None: ...


async def handle_chunk(orders: list[Order]) -> None: ...


@pytest.mark.parametrize("action", ["sleep", "wait", "error"])
async def test_durable_wait_is_refused_despite_on_error(action: str) -> None:
    with (
        InlineDispatcher(on_error=lambda error, job: None),
        pytest.raises(aj.InvalidOption, match="job_harness") as caught,
    ):
        await durable.dispatch(Order(action=action))
    assert isinstance(caught.value.__cause__, LookupError) is (action == "error")


@pytest.mark.parametrize("make", [InlineDispatcher, RecordingDispatcher, fake_context])
async def test_operations_that_need_a_store_are_refused(make: Callable[[], Any]) -> None:
    dispatch = partial(make().dispatch, work, Order(), delay=60, unique=aj.Unique(on_conflict="replace"))
    handle = await dispatch()
    for operation in (dispatch, handle.result, partial(make().dispatch, work, Order(), after=new_id())):
        with pytest.raises((aj.InvalidOption, aj.ResultTimeout), match="job_harness"):
            await operation()


async def test_def_handler_decides_its_outcome_after_a_timeout(sqlite_url: str) -> None:
    async def scenario(subject: Subject) -> list[Any]:
        handles = [await subject.dispatch(action, overrun) for action in ("return", "stop")]
        for handle in handles:
            await subject.send(handle.result())
        return handles

    async with aj.Runtime(store=sqlite_url, jobs=[overrun]) as runtime:
        expected = await observe(scenario, Subject(runtime))
    errors: list[type] = []
    with InlineDispatcher(on_error=lambda error, job: errors.append(type(error))) as inline:
        assert await observe(scenario, Subject(inline)) == expected
    assert errors == [aj.errors.AttemptTimedOut]


@pytest.mark.parametrize("job", [slow_step, slow_run, long_sleep], ids=lambda job: job.name)
async def test_exceeding_a_durable_time_limit_is_refused(job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._jobs.durable.steps.CLEANUP_SECONDS", 0)
    calls.clear()
    with InlineDispatcher(on_error=lambda error, job: None), pytest.raises(aj.InvalidOption, match="job_harness"):
        await job.dispatch()
    with pytest.raises(aj.InvalidOption, match=r"exceeds.*job_harness"):
        await asyncio.to_thread(job, fake_context())
    assert not calls


async def test_recovery_of_a_durable_dead_letter_is_refused() -> None:
    with InlineDispatcher(on_error=lambda error, job: None):
        dispatch = partial(durable.dispatch, Order(action="fail"), idempotency_key="key", on_failed_key="new")
        run = await dispatch()
        for operation in (run.cancel, run.replay, dispatch):
            with pytest.raises(aj.InvalidOption, match="job_harness"):
                await operation()
        assert (await run.cancel(force=True)).state is aj.RunState.CANCELED


@pytest.mark.parametrize("make", [InlineDispatcher, RecordingDispatcher, fake_context])
async def test_repeating_a_run_is_refused(make: Callable[[], Any]) -> None:
    double = make()
    dispatch = partial(double.dispatch, work, Order(), delay=60, idempotency_key="key")
    first = await dispatch()
    await first.cancel()
    replay = work.envelope(Order()).model_copy(update={"replay_of": first.id})
    for operation in (first.replay, partial(double.dispatch, replay)):
        with pytest.raises(aj.InvalidOption, match=r"replays.*job_harness"):
            await operation()
    with pytest.raises(aj.InvalidOption, match=r"key of a failed run.*job_harness"):
        await dispatch()


async def test_reusing_the_key_of_a_dead_letter_is_refused() -> None:
    calls.clear()
    with InlineDispatcher(on_error=lambda error, job: None):
        await work.dispatch(Order(action="fail"), idempotency_key="key")
        with pytest.raises(aj.InvalidOption, match=r"key of a failed run.*job_harness"):
            await work.dispatch(Order(), idempotency_key="key")
    assert "succeed" not in calls


async def test_canceling_a_unique_child_with_its_parent_is_refused() -> None:
    with InlineDispatcher():
        parent = await work.dispatch(Order(action="unique child"))
        with pytest.raises(aj.InvalidOption, match=r"unique child.*job_harness"):
            await parent.cancel(children=True)
        assert (await awaited.pop("child").cancel()).state is aj.RunState.CANCELED


async def test_expired_run_is_refused() -> None:
    calls.clear()
    with InlineDispatcher(), pytest.raises(aj.InvalidOption, match=r"expires.*job_harness"):
        await work.dispatch(Order(), run_at=datetime(2020, 1, 1, tzinfo=UTC), expires_in=60)
    assert not calls


async def test_chain_without_a_stored_result_is_refused() -> None:
    with InlineDispatcher(on_error=lambda error, job: None), pytest.raises(aj.InvalidOption, match="job_harness"):
        await aj.chain(work.step(Order(action="invalid result")), work.step()).dispatch()


async def test_error_of_a_child_does_not_reach_a_concurrent_dispatch() -> None:
    barrier = asyncio.Barrier(2)

    @aj.job("contract:parent")
    async def parent() -> None:
        await work.dispatch(Order(action="fail"))
        await barrier.wait()
        await barrier.wait()

    with InlineDispatcher(jobs=[parent]):
        task = asyncio.ensure_future(parent.dispatch())
        await barrier.wait()
        await work.dispatch(Order())
        await barrier.wait()
        with pytest.raises(aj.Fail):
            await task


async def test_rollback_of_a_performed_run_is_reported() -> None:
    with pytest.raises(aj.InvalidOption, match=r"rolling back.*job_harness"), InlineDispatcher():
        async with AsyncSession(engines[0]) as session:
            await work.dispatch(Order(), tx=session)


async def test_error_of_a_child_reaches_the_test_with_its_traceback() -> None:
    with InlineDispatcher(), pytest.raises(aj.Fail) as caught:
        await work.dispatch(Order(action="failing child"))
    assert [entry.name for entry in caught.traceback].count("work") == 1


@aj.job("contract:record", retry=aj.Retry(attempts=1))
async def record(ctx: aj.DurableContext, commit: bool) -> int:
    async def write() -> int:
        async with AsyncSession(engines[0]) as session:
            await ctx.record_step_in(session, 7)
            if commit:
                await session.commit()
        return 7

    return await ctx.step("write", write)


async def test_step_is_recorded_only_if_its_transaction_commits() -> None:
    with InlineDispatcher():
        assert await (await record.dispatch(commit=True)).result() == await record(fake_context(), commit=True) == 7
        for perform in (record.dispatch, partial(record, fake_context())):
            with pytest.raises(aj.StepFailed, match="not committed"):
                await perform(commit=False)


async def test_handler_cannot_swallow_a_refusal() -> None:
    @aj.job("contract:swallow")
    async def swallow() -> None:
        with suppress(Exception):
            await work.dispatch(Order(), after=new_id())

    with InlineDispatcher(jobs=[swallow]), pytest.raises(aj.InvalidOption, match="job_harness"):
        await swallow.dispatch()


@pytest.mark.parametrize("make", [InlineDispatcher, RecordingDispatcher, fake_context])
async def test_new_dependent_of_a_canceled_run_is_canceled(make: Callable[[], Any]) -> None:
    dispatch = partial(make().dispatch, work, Order())
    first = await dispatch(delay=60)
    await first.cancel()
    assert (await (await dispatch(after=first)).run()).state is aj.RunState.CANCELED
