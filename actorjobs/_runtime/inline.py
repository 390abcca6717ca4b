"""Run a handler in the calling process, without a worker or a store.

`Runtime.perform_envelope` and `InlineDispatcher` call `perform_inline`. A `FakeContext`
shares its in-memory link, but the test calls the handler itself.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
from anyio import CapacityLimiter

from actorjobs import _codec as codec
from actorjobs._engine.attempt import CANCEL_GRACE_SECONDS
from actorjobs._engine.cancellation import Cancellation
from actorjobs._engine.invoke import handle
from actorjobs._jobs import Definition, JobContext
from actorjobs._jobs.dispatch.routing import Dispatcher
from actorjobs._jobs.middleware import Middleware
from actorjobs._jobs.steps.names import ABANDONED, numbered_names, run_message, shift_messages, wait_key
from actorjobs._jobs.steps.values import message_text
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, Envelope, StepRecord, new_traceparent
from actorjobs._model.transaction import Transaction
from actorjobs._tasks import portal_loop, run_in_new_loop, run_on_loop, start_task
from actorjobs.errors import AttemptTimedOut, ContextMissing, IgnoredCancellation, ResultInvalid


class LocalSteps:
    """Steps without a record. Sleeping takes no time. `messages` has those that the handler gets, by name."""

    is_cancelable = True
    is_replay = False

    def __init__(self, messages: Mapping[str, Sequence[Any]] | None = None) -> None:
        self.done: dict[str, StepRecord] = {}
        self._time = datetime.now(UTC)
        for name, values in (messages or {}).items():
            for key, value in zip(numbered_names(wait_key(name)), values, strict=False):
                self.done[key] = StepRecord(name=key, result=message_text(value), at=self._time)

    def report_success(self, run_id: str, result: Any) -> None:
        """Another run has succeeded with this result."""
        key, end = (
            wait_key(run_message(run_id)),
            {"state": "succeeded", "result": result, "reason": None, "replayed_as": None},
        )
        self.done[key] = StepRecord(name=key, result=codec.encode(end), at=self._time)

    async def load_steps(self) -> Mapping[str, StepRecord]:
        return self.done

    async def save_step(self, step: StepRecord) -> bool:
        for old, new in shift_messages(self.done, step.name) if step.error == ABANDONED else ():
            self.done[new] = replace(self.done.pop(old), name=new)
        is_free = step.name not in self.done or self.done[step.name].result is None
        if is_free:
            self.done[step.name] = step
        return is_free

    async def save_step_in(self, step: StepRecord, _tx: Any) -> bool:
        return await self.save_step(step)

    async def has_run(self, _run_id: str) -> bool:
        return True

    def span(self, _name: str) -> AbstractContextManager[object]:
        return nullcontext()

    def now(self) -> datetime:
        return self._time

    async def pause(self, seconds: float) -> None:
        self._time += timedelta(seconds=seconds)

    def suspend(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        if delay is None:
            names = ", ".join(awaits)
            raise ContextMissing(f"the handler waits for ever at {names}: give it a message, or a timeout")
        self._time += timedelta(seconds=delay)

    def lost(self) -> None:
        """There is no other attempt."""


class LocalBackend:
    """An `AttemptBackend` that keeps everything an attempt reports in memory.

    Calls from a `def` handler run on `loop`, or on a temporary loop if there is none.
    """

    def __init__(self, steps: LocalSteps, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._steps = steps
        self._loop = loop
        self.progress_updates: list[tuple[float, str | None]] = []
        self.checkpoints: list[Mapping[str, Any]] = []
        self.completions: list[Any] = []

    def steps(self) -> LocalSteps:
        return self._steps

    async def save_progress(self, fraction: float, message: str | None) -> None:
        self.progress_updates.append((fraction, message))

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None:
        self.checkpoints.append(state)

    async def complete_in(self, tx: Transaction, result: Any) -> None:
        self.completions.append(result)

    def run_on_loop(self, make: Callable[[], Awaitable[Any]]) -> Any:
        return run_in_new_loop(make) if self._loop is None else run_on_loop(self._loop, make)


async def perform_inline(
    definition: Definition,
    envelope: Envelope,
    *,
    dispatcher: Dispatcher,
    app: Any,
    middleware: Sequence[Middleware] = (),
) -> Any:
    """Return what the handler returns. Raises what the handler raises, `PayloadInvalid`, `ResultInvalid`, or
    `TimeoutError` after the envelope's time-out. Ignores `isolation=`."""
    constructor_args = codec.encode(envelope.constructor_args) if envelope.constructor_args else None
    bound = definition.decode_payload(codec.encode(envelope.payload), constructor_args, version=envelope.version)
    ctx = _context(envelope, app)
    threads = CapacityLimiter(math.inf)
    work = handle(
        definition, bound, constructor_args, ctx, dispatcher=dispatcher, threads=threads, middleware=middleware
    )
    task = start_task(work, name=envelope.id, context=copy_context())
    is_late = not (await _wait(task, definition, envelope.timeout))[0]
    if is_late:
        ctx.cancel_reason = CancelReason.TIMEOUT
        _cancel(task, definition)
        if not (await asyncio.wait({task}, timeout=CANCEL_GRACE_SECONDS))[0]:
            raise IgnoredCancellation("the handler was canceled after its time-out and went on regardless")
    ended = await task
    try:
        if isinstance(ended, AttemptResult):
            if ended.error is not None:
                raise ResultInvalid(ended.error.message)
            return None if ended.value is None else definition.decode_result(orjson.loads(ended.value))
        if is_late and isinstance(ended, asyncio.CancelledError):
            raise AttemptTimedOut(f"the attempt took longer than its time-out of {envelope.timeout:g} s")
        raise ended
    finally:
        del task, ended  # they hold the error, whose traceback holds this frame


async def _wait(task: asyncio.Task[Any], definition: Definition, timeout: float | None) -> tuple[set[Any], set[Any]]:
    try:
        return await asyncio.wait({task}, timeout=timeout)
    except asyncio.CancelledError:
        _cancel(task, definition)
        await asyncio.wait({task})
        raise


def _cancel(task: asyncio.Task[Any], definition: Definition) -> None:
    """Cancel the handler, honoring its shielded scopes for the grace period."""
    if not definition.is_async:  # anyio shields the wait for the handler's thread
        task.cancel()
        return
    cancellation = Cancellation(task)
    cancellation.request()
    timer = asyncio.get_running_loop().call_later(CANCEL_GRACE_SECONDS, cancellation.force)
    task.add_done_callback(lambda _task: timer.cancel())


def _context(envelope: Envelope, app: Any) -> JobContext[Any]:
    deadline = None if envelope.timeout is None else datetime.now(UTC) + timedelta(seconds=envelope.timeout)
    return JobContext(
        run_id=envelope.id,
        job=envelope.job,
        queue=envelope.queue,
        attempt=envelope.attempt + 1,
        failures=envelope.attempt,
        max_attempts=envelope.max_attempts,
        tenant=envelope.tenant,
        traceparent=new_traceparent(envelope.traceparent),
        deadline=deadline,
        app=app,
        _idempotency_key=envelope.deduplication_key or envelope.idempotency_key or envelope.id,
        _link=LocalBackend(LocalSteps(), portal_loop()),
        _meta=codec.encode(envelope.meta),
    )
