"""Calls a handler with its tenant, dispatcher and context. Coroutines run on the event loop, functions in a thread."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
import traceback
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

import anyio.to_thread
from anyio import CapacityLimiter

from actorjobs import _codec as codec
from actorjobs._engine.framework_hooks import around_calls, around_threads, surrounded
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs import Definition, JobContext
from actorjobs._jobs.dispatch.routing import Dispatcher, bind_handler
from actorjobs._jobs.middleware import CallNext, Middleware
from actorjobs._jobs.steps.runner import StepLink
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.retry import sole_error
from actorjobs._model.run import Outcome, RunState
from actorjobs._model.transaction import Transaction
from actorjobs._store.engine.attempts import Note
from actorjobs._support.frozen import frozen
from actorjobs._tasks import run_on_loop
from actorjobs.errors import Fail, LeaseLost, ResultInvalid

if TYPE_CHECKING:
    from actorjobs._store import Store

logger = logging.getLogger("actorjobs.worker")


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
    bind_handler(ctx, dispatcher)
    call: Callable[[], Awaitable[Any]] = partial(definition.invoke, bound, constructor_args, ctx)
    if not definition.is_async:
        call = partial(_in_thread, call, threads)
    if middleware:
        call = _around(call, ctx, middleware)
    try:
        value = await (surrounded(call) if around_calls else call())
        if ctx.step_state is not None:
            await ctx.step_state.close(has_failed=False)
        return _returned(definition, value)
    except BaseException as error:
        if ctx.step_state is not None:
            await ctx.step_state.close(has_failed=not isinstance(error, asyncio.CancelledError))
        return error


def _returned(definition: Definition, value: Any) -> CallResult:
    """The handler did its work. A retry would do it again, so a value that cannot be stored does not fail the run."""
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
    """What a function returns, or the error that it raises, as a value. If the thread raised the error, a future would
    hold it, its traceback would hold the future, and both would stay until the next garbage collection."""
    try:
        with ExitStack() as surroundings:
            for around in around_threads:
                surroundings.enter_context(around())
            return work(), None
    except BaseException as error:
        return None, error


def frames_in_thread(ctx: JobContext[Any]) -> list[FrameType]:
    """Where a plain handler is in its thread, the innermost frame last. Empty for other handlers."""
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


class AttemptFailed(Exception):
    """An attempt in a child process did not succeed. Passes through the middleware in this process."""

    def __init__(self, result: AttemptResult) -> None:
        error = result.error
        super().__init__(result.outcome.value if error is None else f"{error.name}: {error.message}")
        self.result = result


async def handle_in_child(
    perform: Callable[[], Awaitable[CallResult]],
    definition: Definition,
    ctx: JobContext[Any],
    *,
    dispatcher: Dispatcher,
    middleware: Sequence[Middleware],
) -> CallResult:
    """Like `handle`. `perform` calls the handler in a child process; the middleware runs in this one."""
    bind_handler(ctx, dispatcher, is_here=False)
    if not middleware:
        return await perform()

    async def call() -> Any:
        result = await perform()
        if isinstance(result, BaseException):
            raise result
        if result.outcome is not Outcome.SUCCEEDED:
            raise AttemptFailed(result)
        return None if result.value is None else definition.decode_result(codec.decode(result.value))

    try:
        return _returned(definition, await surrounded(_around(call, ctx, middleware)))
    except BaseException as error:
        cause = sole_error(error)
        if not isinstance(cause, AttemptFailed):
            return error
        codec.forget_frames(error)
        return cause.result


def _around(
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


@frozen
class RecordedLink:
    """What the context of a running handler may write to the record of its run, fenced by its attempt."""

    claim: Claim
    store: Store
    loop: asyncio.AbstractEventLoop
    lost: Callable[[], None]
    """Called when another worker owns the run."""
    success: Callable[[Any], Settlement]
    """What to record if the handler returned this value now. `ResultInvalid`."""
    steps: Callable[[], StepLink]
    save: Callable[[Note], Awaitable[bool]]

    async def save_progress(self, fraction: float, message: str | None) -> None:
        text = codec.encode({"fraction": fraction, "message": message})
        self._check(await self.save((self.claim.fence, "progress", text)))

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None:
        self._check(await self.save((self.claim.fence, "checkpoint", codec.encode(dict(state)))))

    async def complete_in(self, tx: Transaction, result: Any) -> None:
        if await self.store.attempts.settle_in(self.success(result), tx) is not RunState.SUCCEEDED:
            raise LeaseLost(f"run {self.claim.run_id} belongs to another worker by now: do not commit")

    def run_on_loop(self, make: Callable[[], Awaitable[Any]]) -> Any:
        return run_on_loop(self.loop, make)

    def _check(self, was_written: bool) -> None:
        if not was_written:
            logger.warning("run %s is no longer owned by attempt %d", self.claim.run_id, self.claim.attempt)
            self.lost()
