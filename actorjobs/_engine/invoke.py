"""Calls a handler with its tenant, dispatcher and context. Coroutines run on the event loop, functions in a thread."""

from __future__ import annotations

import asyncio
import inspect
import math
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial
from types import FrameType
from typing import Any

import anyio.to_thread
from anyio import CapacityLimiter

from actorjobs import _codec as codec
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.framework_hooks import around_calls, around_threads, call_with_hooks
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._jobs.context import ContextInternals, JobContext
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import Dispatcher, bind_handler
from actorjobs._jobs.middleware import CallNext, Middleware
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import Outcome
from actorjobs.errors import Fail, ResultInvalid


class InProcessRunner:
    """Runs `async def` handlers on the event loop and `def` handlers in threads."""

    is_isolated = False

    def __init__(self, core: Services) -> None:
        self._dispatcher = core.dispatcher
        self._middleware = core.hooks.middleware
        # The actors limit concurrency. A thread that ignores its cancellation must not hold a token.
        self._threads = CapacityLimiter(math.inf)

    def run(self, attempt: RunningAttempt, definition: Definition) -> Coroutine[Any, Any, CallResult]:
        claim = attempt.claim
        return handle(
            definition,
            definition.decode_payload(claim.payload, claim.constructor_args, version=claim.version),
            claim.constructor_args,
            attempt.ctx,
            dispatcher=self._dispatcher,
            threads=self._threads,
            middleware=self._middleware,
        )


async def handle(
    definition: Definition,
    bound: Any,
    constructor_args: str | None,
    ctx: JobContext[Any],
    *,
    dispatcher: Dispatcher,
    threads: CapacityLimiter | Executor,
    middleware: Sequence[Middleware] = (),
) -> CallResult:
    """Call the handler. Run this in a task of its own: it sets context variables.

    Never raises: `SystemExit` and `KeyboardInterrupt` from a handler end its attempt, not the worker.
    """
    internals = ContextInternals(ctx)
    bind_handler(internals, dispatcher)
    call: Callable[[], Awaitable[Any]] = partial(definition.invoke, bound, constructor_args, ctx)
    if not definition.is_async:
        call = partial(_in_thread, call, threads)
    if middleware:
        call = with_middleware(call, ctx, middleware)
    try:
        value = await (call_with_hooks(call) if around_calls else call())
        if internals.has_pending_work:
            await internals.finish(failed=False)
        return build_result(definition, value)
    except BaseException as error:
        if internals.has_pending_work:
            await internals.finish(failed=not isinstance(error, asyncio.CancelledError))
        return error


def build_result(definition: Definition, value: Any) -> CallResult:
    """Return the result of a handler that returned `value`.

    A value that cannot be stored does not fail the run, because a retry would repeat the work.
    """
    try:
        return AttemptResult(outcome=Outcome.SUCCEEDED, value=definition.encode_result(value))
    except ResultInvalid as error:
        if inspect.isawaitable(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
            kind = type(value).__name__
            if inspect.iscoroutine(value):
                value.close()  # without a warning that it was never awaited
            return Fail(f"the handler returned a {kind}, so its work was not done: await it there")
        return AttemptResult(outcome=Outcome.SUCCEEDED, error=codec.truncate_error(error))


async def _in_thread(work: Callable[[], Any], threads: CapacityLimiter | Executor) -> Any:
    if isinstance(threads, Executor):
        return _unwrapped(*await asyncio.wrap_future(threads.submit(copy_context().run, _result_of, work)))
    return _unwrapped(*await anyio.to_thread.run_sync(_result_of, work, limiter=threads))


def _result_of(work: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    """Return the function's result and its error as a pair.

    An error raised in the thread would form a reference cycle with its future.
    """
    try:
        with ExitStack() as surroundings:
            for around in around_threads:
                surroundings.enter_context(around())
            return work(), None
    except BaseException as error:
        return None, error


def frames_in_thread(ctx: JobContext[Any]) -> list[FrameType]:
    """Return the stack of a `def` handler, innermost frame last. Empty for other handlers."""
    for frame in sys._current_frames().values():  # pyright: ignore[reportPrivateUsage]
        frames = [one for one, _ in traceback.walk_stack(frame)]
        for depth, one in enumerate(frames):
            if one.f_code is _result_of.__code__ and one.f_locals["work"].args[-1] is ctx:
                return frames[:depth][::-1]
    return []


def _unwrapped(value: Any, error: BaseException | None) -> Any:
    """Return the value, or raise the error."""
    try:
        if error is not None:
            raise error
        return value
    finally:
        del error  # its traceback has this frame


def with_middleware(
    call: Callable[[], Awaitable[Any]], ctx: JobContext[Any], middleware: Sequence[Middleware]
) -> Callable[[], Awaitable[Any]]:
    """The call with all middleware around it, the first one outermost."""
    for one in reversed(middleware):
        call = partial(one, ctx, _next(call))
    return call


def _next(call: Callable[[], Awaitable[Any]]) -> CallNext:
    async def call_next(_ctx: JobContext[Any] | None = None) -> Any:
        return await call()

    return call_next
