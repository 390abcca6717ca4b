"""Tasks, work that starts again after an error, functions that are called again and again, and a log of their problems.

All tasks of this library are started here."""

from __future__ import annotations

import asyncio
import logging
import math
import os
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
from actorjobs._model.retry import Exponential
from actorjobs._support.clock import Clock
from actorjobs._support.greenlets import is_gevent_patched, start_native_loop, wait_for_result
from actorjobs.errors import ActorJobsError, InvalidOption, NoRuntime

T = TypeVar("T")

logger = logging.getLogger("actorjobs.background")

RESTART_SECONDS = 1.0
NEW_PROBLEM_SECONDS = 60.0
"""The same error is logged again if the work has gone on for so long in between."""
LONGEST_CALL_SECONDS = 30.0
MAX_BACKOFF = 5.0
"""The longest pause after a failed call. What the function needs may be back at any moment."""


def start_task(
    work: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
) -> asyncio.Task[T]:
    """Start a task on the running event loop. It takes its first step only after this returns, so the caller can store
    it first. `create_task` does not guarantee that: an eager task factory runs the work at once."""
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is not None:
        work = _on_the_next_turn(work)
    return loop.create_task(work, name=name, context=context)


async def _on_the_next_turn(work: Coroutine[Any, Any, T]) -> T:
    try:
        await asyncio.sleep(0)
    except BaseException:
        work.close()
        raise
    return await work


async def run_concurrently(*works: Coroutine[Any, Any, None]) -> None:
    """Run them at the same time. The first one that fails, or is canceled, ends the others."""
    tasks = [start_task(work) for work in works]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait for the event for at most so long. Whether it was set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()


FORKED = (
    "this process was forked after its runtime was opened, which does not work here: open a runtime in this process "
    "(with gunicorn in post_fork, or without --preload), or start it with multiprocessing's 'spawn'"
)

_answering = WeakSet[asyncio.AbstractEventLoop]()
os.register_at_fork(after_in_child=_answering.clear)


def portal_loop() -> asyncio.AbstractEventLoop:
    """The running event loop, for calls of `run_on_loop`."""
    loop = asyncio.get_running_loop()
    _answering.add(loop)
    return loop


def run_on_loop(loop: asyncio.AbstractEventLoop, make: Callable[[], Awaitable[T]]) -> T:
    """From another thread: await `make()` on an `portal_loop` and return its result. `NoRuntime` in a process that
    was forked since, because the loop's thread is not there. `InvalidOption` on the loop itself, which would block."""
    if loop not in _answering:
        raise NoRuntime(FORKED)
    if asyncio._get_running_loop() is loop:
        raise InvalidOption("this would block the event loop that has to answer: use await here")

    async def work() -> T:
        return await make()

    return wait_for_result(asyncio.run_coroutine_threadsafe(work(), loop))


def run_in_new_loop(make: Callable[[], Awaitable[T]]) -> T:
    """Await `make()` in a thread with an event loop of its own, so that it works everywhere, and return its result."""
    if is_gevent_patched():
        return wait_for_result(start_native_loop(make))

    async def work() -> T:
        return await make()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, asyncio.run, work()).result()


class Canceled(ActorJobsError):
    """Something that a task waited for was canceled, not the task itself."""


class ErrorLog:
    """The present problem of one part. It is logged when it changes and when it is over, not each time it occurs."""

    def __init__(self, logger: logging.Logger, *, failed: str, recovered: str = "") -> None:
        """`failed` begins the log line of a problem. `recovered` is logged when it is over."""
        self._logger = logger
        self._failed = failed
        self._recovered = recovered
        self.last_error: str | None = None
        """Type and message of the error; None when nothing is wrong."""

    def record(self, error: BaseException | str) -> None:
        problem, stack = (error, "") if isinstance(error, str) else _text_of(error)
        if problem != self.last_error:
            self._logger.error("%s: %s%s", self._failed, problem, stack)
        self.last_error = problem

    def clear(self) -> None:
        if self.last_error is not None and self._recovered:
            self._logger.info("%s", self._recovered)
        self.last_error = None


def _text_of(error: BaseException) -> tuple[str, str]:
    """Type and message, and the traceback, without passwords in addresses. Known conditions, such as a store that does
    not answer, need no traceback."""
    told = truncate_error(error)
    return f"{told.name}: {told.message}", "" if isinstance(error, ActorJobsError) else f"\n{told.stack}"


class Background:
    """One task that runs `work()`. It starts again when the work fails, or when other code cancels the task.

    When the work returns, the task has ended. Calling `start` twice or `stop` twice is fine.
    """

    def __init__(self, *, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.name = name
        self._work = work
        self._task: asyncio.Task[None] | None = None
        self._pause: asyncio.TimerHandle | None = None
        """Starts the task again after a failure."""
        self._is_wanted = False
        self._is_idle = False
        self._log = ErrorLog(logger, failed=f"{name} failed, it is started again")
        self._started_at = 0.0

    @property
    def is_running(self) -> bool:
        return self._pause is not None or (self._task is not None and not self._task.done())

    @property
    def last_error(self) -> str | None:
        """The latest error, until the work calls `works`. None without one."""
        return self._log.last_error

    def mark_healthy(self) -> None:
        """For the work itself: what failed before has just succeeded."""
        self._log.clear()

    def start(self) -> None:
        """Start the task. If it is still ending, it starts again afterwards."""
        self._is_wanted = True
        if not self.is_running:
            self._started_at = time.monotonic()
            # Its own context: the task outlives the code that starts it.
            self._task = start_task(self._work(), name=self.name, context=Context())
            self._task.add_done_callback(self._ended)

    def retire(self) -> None:
        """End after the work in hand. Does not wait for that."""
        self._call_off()
        if self._task is not None and self._is_idle:
            self._task.cancel()

    def cancel(self) -> None:
        """Cancel the work. Does not wait for its end."""
        self._call_off()
        if self._task is not None and not self._task.cancelling():  # a second cancellation would interrupt its cleanup
            self._task.cancel()

    def _call_off(self) -> None:
        self._is_wanted = False
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None

    async def ended(self) -> None:
        """Wait until the task has ended."""
        if self._task is not None:
            await asyncio.wait({self._task})

    async def stop(self) -> None:
        """Cancel the work and wait until it has ended."""
        self.cancel()
        await self.ended()

    async def idle(self, wait: Callable[[], Awaitable[T]]) -> T:
        """For the work itself: wait while nothing is in hand. Only here may `retire` interrupt it."""
        self._is_idle = True
        try:
            if not self._is_wanted:
                self.retire()
                await asyncio.sleep(0)  # the cancellation arrives here
            return await wait()
        finally:
            self._is_idle = False

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Start the task again: at once if other code has canceled it, after a pause if the work has failed."""
        is_canceled = task.cancelled()
        error = Canceled("what it waited for was canceled") if is_canceled else task.exception()
        if task is not self._task or (is_canceled and not self._is_wanted):
            return
        if is_canceled and task.cancelling():
            if _is_loop_ending(task.get_loop()):
                return
            logger.error("%s was canceled, it is started again", self.name)
            self.start()
        elif isinstance(error, Exception):
            if time.monotonic() - self._started_at > NEW_PROBLEM_SECONDS:
                self._log.clear()
            self._log.record(error)
            if self._is_wanted:
                # many processes must not start again at the same time
                seconds = RESTART_SECONDS * random.uniform(0.5, 1.5)
                self._pause = asyncio.get_running_loop().call_later(seconds, self._start_again)

    def _start_again(self) -> None:
        self._pause = None
        self.start()


_ending = WeakSet[asyncio.AbstractEventLoop]()
"""Loops that ended before what runs on them was stopped. Each is logged once."""


def _is_loop_ending(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether all tasks were canceled, as `asyncio.run` does when its function has returned."""
    if not all(task.cancelling() for task in asyncio.all_tasks(loop)):
        return False
    if loop not in _ending:
        _ending.add(loop)
        logger.error("the event loop ends while a runtime is open: use `async with`, or `await runtime.close()` before")
    return True


async def uncanceled(work: Awaitable[T]) -> T:
    """Return what `work` returns. Raises `Canceled` if something that it waited for was canceled. So a CancelledError
    always means that the current task was canceled."""
    try:
        return await work
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise Canceled("what it waited for was canceled") from error


class Periodic:
    """Calls `fn()` at the start, and again `interval` seconds after the end of each call.

    If `fn` returns True, there is more to do, and it is called again at once. A number is another interval, in seconds,
    if that is shorter. Each failure in a row doubles the pause, up to `MAX_BACKOFF`. A call that takes longer
    than `LONGEST_CALL_SECONDS` is canceled and has failed.
    `jitter` is the fraction by which a pause may be longer.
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
    ) -> None:
        self.name = name
        self._fn = fn
        self._interval = Exponential(interval, cap=interval, jitter=jitter)
        self._retries = Exponential(min(interval, MAX_BACKOFF), cap=MAX_BACKOFF, jitter=jitter)
        self._clock = clock
        self._random = random
        self._background = Background(name=name, work=self._repeat)
        self._log = ErrorLog(logger, failed=f"{name} failed", recovered=f"{name} succeeded again")
        self._failures_in_a_row = 0
        self._is_due = asyncio.Event()
        self.is_calling = False
        """True while a call of `fn` is under way."""
        self.calls = self.failures = 0
        """Calls that ended, and how many of them failed."""
        self.last_seconds: float | None = None
        """How long the latest call took."""

    @property
    def last_error(self) -> str | None:
        """Why the latest call failed; None if it did not."""
        return self._log.last_error

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        """Cancel the present call and wait for its end."""
        await self._background.stop()

    def run_soon(self) -> None:
        """End the present pause, or leave out the next one if a call is under way."""
        self._is_due.set()

    async def _repeat(self) -> None:
        while True:
            self._is_due.clear()
            if (again := await self._call()) is True:
                await asyncio.sleep(0)
                continue
            timer = self._clock.call_later(min(self._pause(), again or math.inf), self._is_due.set)
            try:
                await self._background.idle(self._is_due.wait)
            finally:
                timer.cancel()

    def _pause(self) -> float:
        if self._failures_in_a_row:
            return self._retries.after(self._failures_in_a_row + 1, self._random.random)
        return self._interval.after(1, self._random.random)

    async def _call(self) -> bool | float | None:
        """What `fn` returned. None if it failed."""
        began = self._clock.monotonic()
        self.is_calling = True
        try:
            async with asyncio.timeout(LONGEST_CALL_SECONDS):
                again = await uncanceled(self._fn())
        except Exception as error:
            self._note_failure(error)
            return None
        finally:
            self.is_calling = False
            self.calls += 1
            self.last_seconds = self._clock.monotonic() - began
        self._failures_in_a_row = 0
        self._log.clear()
        return again

    def _note_failure(self, error: Exception) -> None:
        self.failures += 1
        self._failures_in_a_row += 1
        self._log.record(error)
