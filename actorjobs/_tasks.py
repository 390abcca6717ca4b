"""Helpers for background tasks, periodic calls, and logging their errors.

Every task in this library is started through `start_task`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from random import Random
from typing import Any, TypeVar
from weakref import WeakSet

from actorjobs._codec import truncate_error
from actorjobs._compat.anyio import is_shielded
from actorjobs._compat.asyncio import find_running_loop, get_awaited_future
from actorjobs._model.retry import Exponential
from actorjobs._support import platform
from actorjobs._support.clock import Clock
from actorjobs._support.debugger import PauseWatch
from actorjobs._support.greenlets import is_gevent_patched, start_native_loop, wait_for_result
from actorjobs.errors import ActorJobsError, InvalidOption, NoRuntime

T = TypeVar("T")

logger = logging.getLogger("actorjobs.background")

RESTART_SECONDS = 1.0
CANCEL_RETRY_SECONDS = 0.01
ERROR_RESET_SECONDS = 60.0
"""Seconds that a task must run without failing to count as recovered.

If the task fails after that, its error is logged even if it is the same as before.
"""
CALL_TIMEOUT = 30.0
MAX_BACKOFF = 5.0
"""The maximum delay after a failed call, in seconds.

The value is low because a service that the call depends on may recover at any time.
"""


def start_task(
    work: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
) -> asyncio.Task[T]:
    """Start a task on the running event loop, but never eagerly.

    The task takes its first step only after this function returns, so the caller can
    store it first. `create_task` does not guarantee this, because an eager task factory
    runs the coroutine immediately.
    """
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is not None:
        work = _run_after_yield(work)
    return loop.create_task(work, name=name, context=context)


async def _run_after_yield(work: Coroutine[Any, Any, T]) -> T:
    try:
        await asyncio.sleep(0)
    except BaseException:
        work.close()
        raise
    return await work


async def run_concurrently(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run the coroutines concurrently. If one fails or is canceled, cancel the rest."""
    tasks = [start_task(work) for work in coroutines]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait up to `seconds` for the event, and return whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()


FORKED_MESSAGE = (
    "This process was forked after its runtime was opened, so it cannot use that runtime. Open a runtime in this "
    "process (with gunicorn, use the post_fork hook or remove --preload), or start the process with "
    "multiprocessing's 'spawn' method."
)


def how_to_open() -> str:
    """Return advice on opening a runtime that suits the calling code."""
    in_asgi = (
        "In FastAPI or Starlette, pass `lifespan=lifespan(runtime)` to the application "
        "(see actorjobs.integrations.fastapi or actorjobs.integrations.starlette). "
        "It must be the outermost application, because the lifespan of a mounted application never runs."
    )
    if find_running_loop() is None:
        return (
            "In sync code, enter `with runtime.client_sync():` first. In Flask, use actorjobs.integrations.flask. "
            f"{in_asgi} The runtime then opens at startup, so don't use it at import time."
        )
    return f"Enter `async with runtime:` or `async with runtime.client():` first. {in_asgi}"


_portal_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
platform.register_at_fork(after_in_child=_portal_loops.clear)


def portal_loop() -> asyncio.AbstractEventLoop:
    """Return the running event loop, and register it for use with `run_on_loop`."""
    loop = asyncio.get_running_loop()
    _portal_loops.add(loop)
    return loop


async def _call(make: Callable[[], Awaitable[T]]) -> T:
    return await make()


def run_on_loop(loop: asyncio.AbstractEventLoop, make: Callable[[], Awaitable[T]]) -> T:
    """Await `make()` on `loop` from another thread, and return its result.

    `loop` must come from `portal_loop`.

    Raises:
        NoRuntime: This process was forked, so the loop's thread does not exist here.
        InvalidOption: The caller is running on `loop`, which would deadlock.
    """
    if loop not in _portal_loops:
        raise NoRuntime(FORKED_MESSAGE)
    if find_running_loop() is loop:
        raise InvalidOption("Cannot make a blocking call on the runtime's event loop. Use `await` instead.")

    return wait_for_result(asyncio.run_coroutine_threadsafe(_call(make), loop))


def run_in_new_loop(make: Callable[[], Awaitable[T]]) -> T:
    """Await `make()` on a new event loop in a separate thread, and return its result.

    This works whether or not the calling thread has a running loop.
    """
    if is_gevent_patched():
        return wait_for_result(start_native_loop(make))

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, asyncio.run, _call(make)).result()


async def capture_result(make: Callable[[], Awaitable[Any]]) -> tuple[Any, BaseException | None]:
    """Await `make()`, and return its value and its error as a pair.

    A `SystemExit` that escapes a task would stop the event loop, and a task cannot pass
    every `BaseException` to another thread.
    """
    try:
        return await make(), None
    except BaseException as error:
        return None, error


def unwrap_result(value: Any, error: BaseException | None) -> Any:
    """Return the value, or raise the error."""
    try:
        if error is not None:
            raise error
        return value
    finally:
        del error  # The traceback refers to this frame, so break the reference cycle.


class Canceled(ActorJobsError):
    """An awaited future was canceled, but the task that awaited it was not."""


class ErrorLog:
    """The current error of one component.

    An error is logged when it changes and when it clears, not every time it occurs.
    """

    def __init__(self, logger: logging.Logger, *, failed: str, recovered: str = "") -> None:
        """Create an error log.

        `failed` is the prefix for each logged error. `recovered` is logged when the
        error clears.
        """
        self._logger = logger
        self._failed = failed
        self._recovered = recovered
        self.last_error: str | None = None
        """The type and message of the current error, or `None`."""

    def record(self, error: BaseException | str, stack: str = "") -> None:
        """Record an exception, or a message with the text to log after it."""
        message, stack = (error, stack) if isinstance(error, str) else _format_error(error)
        if message != self.last_error:
            self._logger.error("%s: %s%s", self._failed, message, stack)
        self.last_error = message

    def clear(self) -> None:
        if self.last_error is not None and self._recovered:
            self._logger.info("%s", self._recovered)
        self.last_error = None


def _format_error(error: BaseException) -> tuple[str, str]:
    """Return the error's summary and traceback, with passwords in URLs redacted.

    The traceback is omitted for expected errors, such as an unavailable store.
    """
    info = truncate_error(error)
    return f"{info.name}: {info.message}", "" if isinstance(error, ActorJobsError) else f"\n{info.stack}"


class Background:
    """A supervised task that runs `work()`.

    The task is restarted if the work fails or if other code cancels the task, but not
    if the work returns. `start` and `stop` are idempotent.

    The task runs in a copy of `context`. The default is an empty context, because the
    task outlives the code that starts it.
    """

    def __init__(
        self, *, name: str, work: Callable[[], Coroutine[Any, Any, None]], context: Context | None = None
    ) -> None:
        self.name = name
        self._work = work
        self._context = context or Context()
        self._task: asyncio.Task[None] | None = None
        self._restart_timer: asyncio.TimerHandle | None = None
        """The timer that restarts the task after a failure."""
        self._should_run = False
        self._is_idle = False
        self._log = ErrorLog(logger, failed=f"Task {name!r} failed and will be restarted")
        self._started_at = 0.0

    @property
    def is_running(self) -> bool:
        return self._restart_timer is not None or (self._task is not None and not self._task.done())

    @property
    def last_error(self) -> str | None:
        """The latest error since the work last called `mark_healthy`, or `None`."""
        return self._log.last_error

    def mark_healthy(self) -> None:
        """Clear the last error. The work calls this once it has recovered."""
        self._log.clear()

    def start(self) -> None:
        """Start the task. If it is still stopping, restart it afterward."""
        self._should_run = True
        if not self.is_running:
            self._started_at = time.monotonic()
            self._task = start_task(self._work(), name=self.name, context=self._context.copy())
            self._task.add_done_callback(self._on_task_done)

    def retire(self) -> None:
        """Stop the task the next time it is idle, without waiting for it."""
        self._disable_restart()
        if self._task is not None and self._is_idle:
            self._task.cancel()

    def cancel(self) -> None:
        """Cancel the task without waiting for it."""
        self._disable_restart()
        self._cancel_task()

    def _cancel_task(self) -> None:
        task = self._task
        if task is None or task.done() or self._should_run:
            return
        # A second cancellation would interrupt the task's cleanup. However, the first may
        # come from the task's own `asyncio.timeout`, after which the task continues.
        if task.cancelling():
            task.get_loop().call_later(CANCEL_RETRY_SECONDS, self._cancel_task)
        else:
            task.cancel()

    def _disable_restart(self) -> None:
        self._should_run = False
        if self._restart_timer is not None:
            self._restart_timer.cancel()
            self._restart_timer = None

    async def wait_stopped(self) -> None:
        """Wait until the task has stopped."""
        if self._task is not None:
            await asyncio.wait({self._task})

    async def stop(self) -> None:
        """Cancel the task and wait until it has stopped."""
        self.cancel()
        await self.wait_stopped()

    async def idle(self, wait: Callable[[], Awaitable[T]]) -> T:
        """Await `wait()` at a point where `retire` may interrupt the work.

        The work calls this whenever it has nothing in progress.
        """
        self._is_idle = True
        try:
            if not self._should_run:
                self.retire()
                await asyncio.sleep(0)  # The cancellation is delivered here.
            return await wait()
        finally:
            self._is_idle = False

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Restart the task: immediately if it was canceled, or later if it failed."""
        is_canceled = task.cancelled()
        error = Canceled("An awaited task or future was canceled.") if is_canceled else task.exception()
        if task is not self._task or (is_canceled and not self._should_run):
            return
        if is_canceled and task.cancelling():
            if _is_loop_closing(task.get_loop()):
                return
            logger.error("Task %r was canceled and will be restarted", self.name)
            self.start()
        elif isinstance(error, Exception):
            if time.monotonic() - self._started_at > ERROR_RESET_SECONDS:
                self._log.clear()
            self._log.record(error)
            if self._should_run:
                # Jitter keeps many processes from restarting simultaneously.
                seconds = RESTART_SECONDS * random.uniform(0.5, 1.5)
                self._restart_timer = asyncio.get_running_loop().call_later(seconds, self._restart)

    def _restart(self) -> None:
        self._restart_timer = None
        self.start()


_closing_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
"""Loops that shut down with a runtime still open. Each is logged only once."""


def _is_loop_closing(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether all tasks are being canceled, as when `asyncio.run` exits."""
    if not all(task.cancelling() for task in asyncio.all_tasks(loop)):
        return False
    if loop not in _closing_loops:
        _closing_loops.add(loop)
        logger.error(
            "The event loop is shutting down while a runtime is still open. "
            "Use `async with`, or call `await runtime.close()` first."
        )
    return True


async def guard_cancellation(work: Awaitable[T]) -> T:
    """Await `work`, raising `CancelledError` only if the current task was canceled.

    Raises:
        Canceled: A task or future that `work` was awaiting was canceled.
    """
    try:
        return await work
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise Canceled("An awaited task or future was canceled.") from error


class Periodic:
    """A task that calls `fn()` on start, and again `interval` seconds after each call.

    `fn` can return `True` to be called again immediately, or a number of seconds to be
    called sooner than `interval`. `jitter` is the maximum random time to add, as a
    fraction of the delay.

    Each consecutive failure doubles the delay, up to `MAX_BACKOFF`. A call that takes
    longer than `CALL_TIMEOUT` is canceled and counts as a failure. A successful call
    clears the last error and ends the backoff, unless `is_failing()` returns `True`.
    """

    def __init__(
        self,
        *,
        name: str,
        fn: Callable[[], Coroutine[Any, Any, bool | float | None]],
        interval: float,
        clock: Clock,
        random: Random,
        jitter: float = 0.1,
        is_failing: Callable[[], bool] = lambda: False,
    ) -> None:
        self.name = name
        self._fn = fn
        self._is_failing = is_failing
        self._interval = Exponential(interval, cap=interval, jitter=jitter)
        self._backoff = Exponential(min(interval, MAX_BACKOFF), cap=MAX_BACKOFF, jitter=jitter)
        self._clock = clock
        self._random = random
        self._background = Background(name=name, work=self._repeat)
        self._log = ErrorLog(logger, failed=f"Task {name!r} failed", recovered=f"Task {name!r} recovered")
        self._consecutive_failures = 0
        self._is_due = asyncio.Event()
        self.is_calling = False
        """Whether a call to `fn` is in progress."""
        self.calls = 0
        """The number of finished calls, including failed calls."""
        self.failures = 0
        self.last_seconds: float | None = None
        """The duration of the latest call, in seconds."""

    @property
    def last_error(self) -> str | None:
        """The latest error, or `None` once it has been cleared."""
        return self._log.last_error

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        """Cancel the current call and wait until the task has stopped."""
        await self._background.stop()

    def run_soon(self) -> None:
        """Call `fn` now, or as soon as the current call has finished."""
        self._is_due.set()

    async def _repeat(self) -> None:
        while True:
            self._is_due.clear()
            result = await self._call()
            if result is True:
                await asyncio.sleep(0)
                continue
            timer = self._clock.call_later(min(self._next_delay(), result or math.inf), self._is_due.set)
            try:
                await self._background.idle(self._is_due.wait)
            finally:
                timer.cancel()

    def _next_delay(self) -> float:
        if self._consecutive_failures or self._is_failing():
            return self._backoff.after(self._consecutive_failures + 1, self._random.random)
        return self._interval.after(1, self._random.random)

    async def _call(self) -> bool | float | None:
        """Call `fn` and return its result, or `None` if it failed."""
        started_at = self._clock.monotonic()
        self.is_calling = True
        debugger = PauseWatch()
        try:
            async with asyncio.timeout(CALL_TIMEOUT):
                result = await guard_cancellation(self._fn())
        except Exception as error:
            self.failures += 1
            self._consecutive_failures += 1
            if not debugger.has_paused:  # A pause expires the call's timeouts. Any other error will recur.
                self._log.record(error)
            return None
        finally:
            self.is_calling = False
            self.calls += 1
            self.last_seconds = self._clock.monotonic() - started_at
        self._consecutive_failures = 0
        if not self._is_failing():
            self._log.clear()
        return result


class Cancellation:
    """A single `Task.cancel()` that is deferred while the task is shielded.

    Running the task in an `anyio.CancelScope` would also honor shields. However, anyio
    repeats a cancellation at each `await`, which breaks plain asyncio cleanup code, and
    the scope would add overhead to every run.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = task
        self._is_delivered = False
        self._is_withdrawn = False
        self._earlier_requests = task.cancelling()

    def request(self, _awaited: object = None) -> None:
        """Cancel the task now, or at its first `await` outside a shielded scope."""
        if self._is_delivered or self._is_withdrawn or self._task.done():
            return
        if not is_shielded(self._task):
            self.force()
            return
        # The task registered its wake-up callback first, so this check runs after the task's next step.
        awaited = get_awaited_future(self._task)
        if awaited is None:
            self._task.get_loop().call_soon(self.request)
        else:
            awaited.add_done_callback(self.request)

    def force(self) -> None:
        """Cancel the task even if it is shielded, unless it is already canceled."""
        if not self._is_delivered:
            self._is_delivered = True
            self._task.cancel()

    def withdraw(self) -> bool:
        """Let the task continue. Return `True` if this, and nothing else, has canceled it."""
        is_in_effect = self._is_delivered and not self._is_withdrawn
        self._is_withdrawn = True
        return is_in_effect and self._task.uncancel() <= self._earlier_requests
