"""The internals of asyncio and of coroutines."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, closing
from contextvars import Context
from functools import cache
from inspect import iscoroutine
from types import FrameType, MethodType
from typing import Any, cast

from actorjobs._compat.changes import fallback, warn_incompatible


def find_running_loop() -> asyncio.AbstractEventLoop | None:
    """Return this thread's running loop or `None`. Use it instead of `_get_running_loop`."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@fallback(None, "Python", "a canceled handler is polled continuously while it is shielded")
def get_awaited_future(task: Any) -> asyncio.Future[Any] | None:
    """Return the future that a task is waiting for. asyncio has no hook for a task's steps."""
    return cast("asyncio.Future[Any] | None", task._fut_waiter)


@fallback((), "Python", "a child process hangs if a handler closes its event loop's file descriptors")
def get_loop_descriptors(loop: asyncio.AbstractEventLoop) -> Sequence[int]:
    """Return a standard event loop's own file descriptors, which no public API exposes."""
    if not isinstance(loop, asyncio.BaseEventLoop):
        return ()
    resources = [getattr(loop, name) for name in ("_selector", "_ssock", "_csock")]
    return [resource.fileno() for resource in resources if hasattr(resource, "fileno")]


def find_callback_context(frame: FrameType | None) -> Context | None:
    """Return the context of the callback that a standard event loop is running in a stack.

    asyncio exposes the current task, but not the current callback.
    """
    while frame is not None:
        if frame.f_code.co_name == "_run" and isinstance(handle := frame.f_locals.get("self"), asyncio.Handle):
            if sys.version_info >= (3, 12):
                return handle.get_context()
            return cast("Context", cast("Any", handle)._context)
        frame = frame.f_back
    return None


def is_in_timeout(work: object) -> bool:
    """Return `True` if a suspended coroutine is inside an `asyncio.timeout` block.

    asyncio cannot list a task's timeouts, but CPython's garbage collector reports the
    context managers that a coroutine has entered.
    """
    _check_referents()
    return any(type(value) is asyncio.Timeout and _is_active(value) for value in _walk_referents(work))


def _is_active(timeout: asyncio.Timeout) -> bool:
    try:
        timeout.reschedule(timeout.when())  # This is allowed only inside the block.
    except (RuntimeError, AssertionError):  # Early releases of Python 3.11 use an assertion.
        return False
    return timeout.when() is not None


def _walk_referents(work: object) -> Iterator[object]:
    while iscoroutine(work):
        for referent in gc.get_referents(work):
            yield referent.__self__ if type(referent) is MethodType else referent
        work = work.cr_await


@cache
def _check_referents() -> None:
    async def enter() -> None:
        async with AsyncExitStack():
            await asyncio.sleep(0)

    with closing(enter()) as probe:
        probe.send(None)
        if not any(isinstance(value, AsyncExitStack) for value in _walk_referents(probe)):
            warn_incompatible("Python", "`asyncio.timeout()` around a durable wait is not rejected")
