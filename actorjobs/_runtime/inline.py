"""Performs an envelope in the calling process: one attempt, validated as usual, without a record."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
from anyio import CapacityLimiter

from actorjobs import _codec as codec
from actorjobs._engine.executor import CANCEL_GRACE_SECONDS
from actorjobs._engine.invoke import handle
from actorjobs._jobs import Definition, JobContext
from actorjobs._jobs.dispatch.routing import Dispatcher
from actorjobs._jobs.fake_context import LocalSteps
from actorjobs._jobs.middleware import Middleware
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, Envelope, new_traceparent
from actorjobs._model.transaction import Transaction
from actorjobs._tasks import answering_loop, run_on_loop, start_task
from actorjobs.errors import AttemptTimedOut, IgnoredCancellation, ResultInvalid


class LocalLink:
    """Keeps progress and checkpoints of an attempt without a record."""

    def __init__(self) -> None:
        self._loop = answering_loop()
        self.progress: list[tuple[float, str | None]] = []
        self.checkpoints: list[Mapping[str, Any]] = []
        self.steps = LocalSteps

    async def save_progress(self, fraction: float, message: str | None) -> None:
        self.progress.append((fraction, message))

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None:
        self.checkpoints.append(state)

    async def complete_in(self, tx: Transaction, result: Any) -> None:
        """Does nothing: there is no record."""

    def run_on_loop(self, make: Callable[[], Awaitable[Any]]) -> Any:
        return run_on_loop(self._loop, make)


async def perform_here(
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
    is_late = not (await _wait(task, envelope.timeout))[0]
    if is_late:
        ctx.cancel_reason = CancelReason.TIMEOUT
        task.cancel()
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


async def _wait(task: asyncio.Task[Any], timeout: float | None) -> tuple[set[Any], set[Any]]:
    try:
        return await asyncio.wait({task}, timeout=timeout)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task})
        raise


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
        _link=LocalLink(),
        _meta=codec.encode(envelope.meta),
    )
