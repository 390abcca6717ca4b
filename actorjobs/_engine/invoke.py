"""Call a handler with its tenant, dispatcher, and context.

Coroutine functions run on the event loop, and plain functions run in a thread. For
timeouts and cancellation, see `handler_call`.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context
from functools import partial
from typing import Any

from anyio import CapacityLimiter

from actorjobs import _codec as codec
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import Dispatcher, bind_handler
from actorjobs._jobs.handler.context import JobContext, get_internals, split_results
from actorjobs._jobs.middleware import CallNext, Middleware
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import Outcome
from actorjobs._support.framework_hooks import (
    around_calls,
    around_threads,
    call_with_hooks,
    enter_hooks,
    find_test_thread,
)
from actorjobs._support.lifetime import extend_lifetime
from actorjobs._support.threads import SerialExecutor, ThreadCall
from actorjobs._tasks import unwrap_result
from actorjobs.errors import Fail, ResultInvalid


class InProcessRunner:
    """A runner for `async def` handlers on the loop and `def` handlers in threads."""

    is_isolated = False

    def __init__(self, services: Services) -> None:
        self._dispatcher = services.dispatcher
        self._middleware = services.hooks.middleware
        # The actors already limit concurrency. If threads were limited too, a thread that ignores its cancellation
        # would permanently use up part of that limit.
        self._threads = CapacityLimiter(math.inf)

    def run(
        self, attempt: RunningAttempt, definition: Definition, payloads: list[Any] | None = None
    ) -> Coroutine[Any, Any, CallResult]:
        claim = attempt.claim
        decode = partial(definition.decode_payload, claim.payload, claim.constructor_args, version=claim.version)
        bound = decode() if payloads is None else payloads
        return handle(
            definition,
            bound,
            claim.constructor_args,
            attempt.ctx,
            decode=decode,
            dispatcher=self._dispatcher,
            threads=attempt.slot.thread or self._threads,
            middleware=self._middleware,
        )


async def handle(
    definition: Definition,
    bound: Any,
    constructor_args: str | None,
    ctx: JobContext[Any],
    *,
    decode: Callable[[], Any] | None = None,
    dispatcher: Dispatcher,
    threads: CapacityLimiter | SerialExecutor,
    shield: bool = True,
    middleware: Sequence[Middleware] = (),
) -> CallResult:
    """Call the handler, and return its result or its error.

    Run this in its own task, because it sets context variables. It never raises, so a
    `SystemExit` or `KeyboardInterrupt` from a handler ends only the attempt, not the
    worker. If a supervisor repeats the call, `decode()` supplies an unmodified payload.
    With `shield`, middleware that cancels an anyio scope still waits for a `def` handler.
    """
    call: Callable[[], Awaitable[Any]] = partial(definition.invoke, bound, constructor_args, ctx)
    supervisor = get_internals(ctx).supervisor
    if supervisor is not None and decode is not None:
        call = partial(_invoke_repeatably, definition, [bound], decode, constructor_args, ctx)
    if not definition.is_async:
        call = partial(run_in_thread, call, threads, shield=shield)
    if supervisor is not None:
        call = partial(supervisor.run, call)
    if middleware:
        call = _with_middleware(call, ctx, middleware)
    try:
        with bind_handler(ctx, dispatcher):
            if around_calls:
                call = partial(call_with_hooks, call)
            return build_result(definition, await call(), len(ctx.chunk))
    except BaseException as error:
        return error


def _invoke_repeatably(
    definition: Definition,
    unused: list[Any],
    decode: Callable[[], Any],
    constructor_args: str | None,
    ctx: JobContext[Any],
) -> Any:
    """Use the payload in `unused` for the first call, and decode it again for later calls."""
    bound = unused.pop() if unused else decode()
    return definition.invoke(bound, constructor_args, ctx)


def build_result(definition: Definition, value: Any, members: int = 0) -> CallResult:
    """Return the result of a handler that returned `value`.

    A value that cannot be stored does not fail the run, because a retry would repeat
    the work. If the call has `members`, `value` holds a result or an error for each.
    """
    if members:
        results: list[CallResult] = []
        for item in split_results(value, members):
            if isinstance(item, BaseException):
                results.append(item)
            else:
                results.append(build_result(definition, item))
        return AttemptResult(outcome=Outcome.SUCCEEDED, members=results)
    try:
        return definition.encode_result(value)
    except ResultInvalid as error:
        if inspect.isawaitable(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
            kind = type(value).__name__
            if inspect.iscoroutine(value):
                value.close()  # This prevents the "never awaited" warning.
            return Fail(
                f"The handler returned an object of type {kind}, so its work was not done. Await it in the handler."
            )
        return AttemptResult(outcome=Outcome.SUCCEEDED, error=codec.truncate_error(error))


async def run_in_thread(
    work: Callable[[], Any],
    threads: CapacityLimiter | SerialExecutor,
    *,
    shield: bool,
    variables: Context | None = None,
) -> Any:
    """Call a plain handler or hook, in `variables` or else in a copy of the current context."""
    test_thread = find_test_thread()
    if test_thread is not None:
        return await test_thread.call_sync(work)
    capture = partial(_capture_result, work)
    if variables is not None:
        capture = partial(variables.run, capture)
    # A local variable for the result or the error would form a reference cycle with the traceback.
    call: ThreadCall[tuple[Any, BaseException | None]] = ThreadCall()
    return unwrap_result(*await call.run(capture, threads, shield=shield))


def _capture_result(work: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    """Call the function, and return its result and its error as a pair.

    An error raised in the thread would form a reference cycle with its future.
    """
    try:
        with extend_lifetime(), enter_hooks(around_threads):
            return work(), None
    except BaseException as error:
        return None, error


def _with_middleware(
    call: Callable[[], Awaitable[Any]], ctx: JobContext[Any], middleware: Sequence[Middleware]
) -> Callable[[], Awaitable[Any]]:
    """Wrap the call in the middleware, with the first middleware outermost."""
    for layer in reversed(middleware):
        call = partial(layer, ctx, _make_call_next(call))
    return call


def _make_call_next(call: Callable[[], Awaitable[Any]]) -> CallNext:
    async def call_next(_ctx: JobContext[Any] | None = None) -> Any:
        return await call()

    return call_next
