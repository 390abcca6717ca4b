"""Tests for `JobContext` and `fake_context`."""

from __future__ import annotations

import asyncio
import logging
import math
import operator
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import pytest
from pydantic import BaseModel

from actorjobs import DurableContext
from actorjobs._jobs.declare.classes import Job
from actorjobs._jobs.declare.function import job
from actorjobs._jobs.dispatch.batch import Batch
from actorjobs._jobs.dispatch.routing import bind_handler, dispatching_through
from actorjobs._jobs.handler.chunks import Payloads
from actorjobs._jobs.handler.context import ContextInternals, JobContext, current_context, running_context
from actorjobs._model.run import Accepted, CancelReason, Envelope
from actorjobs.errors import ActorJobsError, AttemptCanceled, ContextMissing, Fail, InvalidOption, PayloadInvalid
from actorjobs.testing import FakeContext, RecordingDispatcher, fake_context

SECRET = "s3cr3t-hunter2"


class Note(BaseModel):
    text: str


@job("note:keep")
async def keep(payload: Note) -> int:
    return len(payload.text)


@job("note:count")
async def count(number: int, *, delay: int = 0) -> int:
    return number


class Build(Job[Note, str]):
    name = "note:build"
    locale: str = "en"

    async def perform(self, payload: Note, ctx: JobContext) -> str:
        return self.locale


class FakeBackend:
    """A stand-in for the worker's attempt backend."""

    def __init__(self) -> None:
        self.saved: list[Any] = []
        self.loop = asyncio.get_running_loop()

    async def save_progress(self, fraction: float, message: str | None) -> None:
        assert asyncio.get_running_loop() is self.loop
        self.saved.append((fraction, message))

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None:
        assert asyncio.get_running_loop() is self.loop
        self.saved.append(dict(state))

    def run_on_loop(self, make: Any) -> Any:
        async def call() -> Any:
            return await make()

        return asyncio.run_coroutine_threadsafe(call(), self.loop).result(60)


class FakeDispatcher:
    """A dispatcher that records envelopes."""

    def __init__(self) -> None:
        self.envelopes: list[Envelope] = []

    @property
    def runs(self) -> Any:
        return None

    def _has_job(self, job: str) -> bool:
        return True

    async def _submit(self, envelope: Envelope, *, tx: Any = None) -> Accepted:
        self.envelopes.append(envelope)
        return Accepted(run_id="accepted", existing=False)

    def _submit_sync(self, envelope: Envelope, *, tx: Any = None) -> Accepted:
        raise AssertionError("a handler dispatches on the loop")


def make_context(backend: Any = None, checkpoint: str | None = None, **fields: Any) -> JobContext[str]:
    values: dict[str, Any] = {
        "run_id": "r1",
        "job": "note:keep",
        "queue": "default",
        "attempt": 2,
        "failures": 1,
        "max_attempts": 3,
        "tenant": "acme",
        "traceparent": "00-" + "a" * 32 + "-" + "b" * 16 + "-01",
        "inserted_at": datetime(2029, 1, 1, tzinfo=UTC),
        "deadline": datetime(2030, 1, 1, tzinfo=UTC),
        "app": "the app",
        "_internals": ContextInternals(backend, "run-1", checkpoint=checkpoint),
    }
    return JobContext(**(values | fields))


# --- attributes ------------------------------------------------------------------------------------------------------


def test_context_describes_the_attempt() -> None:
    ctx = make_context()
    assert (ctx.run_id, ctx.job, ctx.queue, ctx.tenant, ctx.app) == (
        "r1",
        "note:keep",
        "default",
        "acme",
        "the app",
    )
    assert (ctx.attempt, ctx.failures, ctx.max_attempts) == (2, 1, 3)
    assert ctx.trace_id == "a" * 32
    assert ctx.cancel_reason is None
    assert repr(ctx) == "<JobContext of run r1, attempt 2 of job 'note:keep'>"
    assert make_context(traceparent=None).trace_id is None


@pytest.mark.parametrize(("failures", "is_last"), [(0, False), (1, False), (2, True), (3, True)])
def test_last_attempt_depends_on_failures_not_attempts(failures: int, is_last: bool) -> None:
    assert make_context(failures=failures, attempt=9).is_last_attempt is is_last


def test_context_rejects_new_attributes() -> None:
    with pytest.raises(AttributeError):
        make_context().surprise = 1  # type: ignore[attr-defined]


def test_log_records_identify_the_attempt(caplog: pytest.LogCaptureFixture) -> None:
    ctx = make_context()
    with caplog.at_level(logging.INFO, "actorjobs.job"):
        ctx.log.info("kept %d", 5, extra={"own": 1, "job": "overridden"})
    (record,) = caplog.records
    assert record.getMessage() == "kept 5"
    assert (record.name, record.run_id, record.job, record.attempt) == ("actorjobs.job", "r1", "note:keep", 2)  # type: ignore[attr-defined]
    assert (record.tenant, record.trace_id, record.own) == ("acme", "a" * 32, 1)  # type: ignore[attr-defined]
    assert ctx.log is ctx.log


# --- progress and checkpoints ----------------------------------------------------------------------------------------


async def test_progress_is_saved_to_the_backend() -> None:
    backend = FakeBackend()
    ctx = make_context(backend)
    await ctx.progress(0)
    await ctx.progress(1, "done\x00 " + "x" * 5_000)
    assert backend.saved[0] == (0.0, None)
    fraction, message = backend.saved[1]
    assert (fraction, type(fraction)) == (1.0, float)
    assert message.startswith("done\ufffd x")
    assert len(message.encode()) <= 1024


@pytest.mark.parametrize("fraction", [-0.1, 1.1, 50, math.nan, math.inf, True, False, "0.5", None, SECRET])
async def test_progress_must_be_from_0_to_1(fraction: Any) -> None:
    with pytest.raises(InvalidOption, match="Progress must be a number from 0 to 1") as raised:
        await fake_context().progress(fraction)
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize("message", [5, b"x", object()])
async def test_progress_message_must_be_a_string(message: Any) -> None:
    with pytest.raises(InvalidOption, match="must be a string"):
        await fake_context().progress(0.5, message)


async def test_a_checkpoint_becomes_the_state() -> None:
    backend = FakeBackend()
    ctx = make_context(backend, checkpoint='{"page": 3}')
    assert ctx.state == {"page": 3}
    await ctx.checkpoint(page=4, seen=(1, 2), at=datetime(2030, 1, 1, tzinfo=UTC).isoformat())
    assert ctx.state == {"page": 4, "seen": [1, 2], "at": "2030-01-01T00:00:00+00:00"}
    assert backend.saved == [ctx.state]
    await ctx.checkpoint(other=1)
    assert ctx.state == {"other": 1}, "a checkpoint replaces the previous state"


def test_before_the_first_checkpoint_the_state_is_empty() -> None:
    assert make_context().state == {}


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"a": math.nan}, "checkpoint.a is NaN"),
        ({"a": {SECRET}}, "checkpoint.a is of type set, which cannot"),
        ({"a": SECRET * 20_000}, "Expected checkpoint to be at most"),
        ({"a": "\x00"}, "checkpoint.a contains a NUL"),
    ],
)
async def test_a_checkpoint_is_json(state: Any, message: str) -> None:
    ctx = fake_context()
    with pytest.raises(PayloadInvalid) as raised:
        await ctx.checkpoint(**state)
    assert message in str(raised.value)
    assert SECRET not in str(raised.value)
    assert (ctx.state, ctx.checkpoints) == ({}, [])


# --- children --------------------------------------------------------------------------------------------------------


async def test_child_inherits_parent_trace_and_tenant() -> None:
    dispatcher = FakeDispatcher()
    ctx = make_context(FakeBackend())
    with dispatching_through(dispatcher):
        handle = await ctx.dispatch(keep, Note(text="a"), delay=5)
        await ctx.dispatch(count, 7, delay=3)
        await ctx.dispatch(Build, Note(text="a"), tenant="other")
        await ctx.dispatch(Build.build(locale="de"), Note(text="a"))
        await ctx.dispatch(keep.envelope(Note(text="b")))
    assert handle.id == "accepted"
    assert {envelope.parent for envelope in dispatcher.envelopes} == {"r1"}
    assert {envelope.traceparent for envelope in dispatcher.envelopes} == {ctx.traceparent}
    assert [envelope.tenant for envelope in dispatcher.envelopes] == ["acme", "acme", "other", "acme", "acme"]
    assert [envelope.delay for envelope in dispatcher.envelopes] == [5, None, None, None, None]
    assert dispatcher.envelopes[1].payload == {"number": 7, "delay": 3}
    assert dispatcher.envelopes[3].constructor_args == {"locale": "de"}


async def test_child_dispatch_is_validated() -> None:
    with pytest.raises(PayloadInvalid):
        await make_context().dispatch(count, SECRET)  # type: ignore[arg-type]
    with pytest.raises(InvalidOption):
        await make_context().dispatch(keep, Note(text="a"), dely=5)  # type: ignore[call-overload]


# --- in threads ------------------------------------------------------------------------------------------------------


async def test_sync_methods_run_on_the_event_loop() -> None:
    backend = FakeBackend()
    dispatcher = FakeDispatcher()
    ctx = make_context(backend)

    def handler() -> str:
        ctx.progress_sync(0.5, "half")
        ctx.checkpoint_sync(page=1)
        return ctx.dispatch_sync(keep, Note(text="a")).id

    with dispatching_through(dispatcher):
        assert await asyncio.to_thread(handler) == "accepted"
    assert backend.saved == [(0.5, "half"), {"page": 1}]
    assert ctx.state == {"page": 1}
    assert dispatcher.envelopes[0].parent == "r1"


def test_check_canceled_raises_after_cancellation() -> None:
    ctx = make_context()
    ctx.check_canceled()
    ctx.cancel_reason = CancelReason.SHUTDOWN
    with pytest.raises(AttemptCanceled, match=r"being canceled \(reason: shutdown\)") as canceled:
        ctx.check_canceled()
    assert canceled.value.reason == "shutdown"
    assert not isinstance(canceled.value, Exception | ActorJobsError), "`except Exception` must let it through"


# --- current context -------------------------------------------------------------------------------------------------


async def test_current_context_is_available_only_inside_a_handler() -> None:
    with pytest.raises(ContextMissing):
        current_context()
    assert running_context() is None
    ctx = make_context()

    async def nested() -> JobContext[Any]:
        return await asyncio.to_thread(current_context)

    async def handler() -> None:
        bind_handler(ctx, RecordingDispatcher())
        assert current_context() is running_context() is ctx
        assert await asyncio.create_task(nested()) is ctx

    await asyncio.create_task(handler())
    assert running_context() is None


# --- fake context ----------------------------------------------------------------------------------------------------


async def test_fake_records_progress_checkpoints_and_dispatches() -> None:
    ctx = fake_context(app="app", attempt=2, state={"page": 1})
    assert isinstance(ctx, FakeContext)
    assert (ctx.app, ctx.attempt, ctx.state) == ("app", 2, {"page": 1})
    await ctx.progress(0.5, "half")
    await ctx.checkpoint(page=2)
    handle = await ctx.dispatch(keep, Note(text="a"))
    assert ctx.progress_updates == [(0.5, "half")]
    assert ctx.checkpoints == [{"page": 2}]
    assert ctx.state == {"page": 2}
    (envelope,) = ctx.dispatches
    assert (envelope.job, envelope.parent, envelope.trace_id) == ("note:keep", ctx.run_id, ctx.trace_id)
    assert handle.id == envelope.id


def test_fake_supports_sync_methods() -> None:
    ctx = fake_context(cancel_reason=CancelReason.TIMEOUT)
    ctx.progress_sync(1)
    ctx.checkpoint_sync(a=1)
    assert ctx.dispatch_sync(count, 5).id == ctx.dispatches[0].id
    assert (ctx.progress_updates, ctx.checkpoints) == ([(1.0, None)], [{"a": 1}])
    with pytest.raises(AttemptCanceled):
        ctx.check_canceled()


def test_a_fake_has_sensible_defaults() -> None:
    ctx = fake_context()
    assert (ctx.app, ctx.attempt, ctx.failures, ctx.max_attempts, ctx.queue) == (None, 1, 0, 5, "default")
    assert (ctx.tenant, ctx.deadline, ctx.state, ctx.cancel_reason) == (None, None, {}, None)
    assert ctx.run_id != fake_context().run_id
    assert ctx.trace_id is not None


@pytest.mark.parametrize("is_async", [False, True])
def test_a_fake_has_messages_and_results(is_async: bool) -> None:
    def handler(ctx: DurableContext) -> tuple[str | None, int | None, int | None]:
        run = ctx.dispatch_sync("count", count, 5)
        return ctx.wait_for_sync("approval", str), ctx.wait_for_sync(run), ctx.wait_for_sync("late", int, timeout=5)

    async def main() -> tuple[str | None, int | None, int | None]:
        return handler(ctx)

    ctx = fake_context(messages={"approval": ["yes"]}, results={"note:count": [6]})
    assert (asyncio.run(main()) if is_async else handler(ctx)) == ("yes", 6, None)


def test_fake_rejects_unknown_fields() -> None:
    with pytest.raises(TypeError, match="unexpected keyword arguments: atempt"):
        fake_context(atempt=2)  # type: ignore[call-overload]


@pytest.mark.parametrize(("change", "operand"), [(operator.iadd, [2]), (operator.imul, 2)])
def test_payloads_of_a_chunk_reject_augmented_assignment(change: Any, operand: object) -> None:
    with pytest.raises(Fail, match="read-only"):
        change(Payloads([1]), operand)


async def test_batch_rejects_an_unknown_state() -> None:
    with pytest.raises(InvalidOption, match=r"Expected state to be .*'succeeded'"):
        await anext(Batch("id", RecordingDispatcher()).runs("done"))
