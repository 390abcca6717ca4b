"""Make calls in threads, and track those of an attempt, which cancellation cannot stop."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Generic, TypeVar

import anyio.to_thread

from actorjobs._support.greenlets import resolve_future

T = TypeVar("T")

MIN_THREAD_WAIT_SECONDS = 300.0


def get_thread_wait_seconds(timeout: float) -> float:
    """Return how long a thread may outlast its timeout before it counts as hung."""
    return max(timeout, MIN_THREAD_WAIT_SECONDS)


class AttemptThreads:
    """The unfinished thread calls of one attempt."""

    __slots__ = ("calls", "is_exclusive")

    def __init__(self) -> None:
        self.calls: set[ThreadCall[Any]] = set()
        self.is_exclusive = False
        """Whether other work must wait for the attempt's code, even after a timeout."""

    async def wait(self) -> None:
        """Wait until every call has returned."""
        while calls := list(self.calls):
            await calls[0].wait()


current_threads: ContextVar[AttemptThreads | None] = ContextVar("actorjobs_threads", default=None)


class SerialExecutor:
    """An executor that runs calls one at a time, in the thread that calls `serve`."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Future[None], Callable[[], None]] | None] = SimpleQueue()
        self._running: Future[None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a call is running, which it may be after its caller has stopped waiting."""
        running = self._running
        return running is not None and running.running()

    async def run(self, work: Callable[[], None]) -> None:
        """Call `work` in a copy of the current context, unless canceled before its turn."""
        future: Future[None] = Future()
        self._calls.put((future, partial(copy_context().run, work)))
        await asyncio.wrap_future(future)

    def serve(self) -> None:
        """Execute calls until `shutdown` is called."""
        while (call := self._calls.get()) is not None:
            self._running = call[0]
            resolve_future(*call)
            # Do not keep the payload and the result alive while waiting.
            self._running = None
            del call

    def shutdown(self) -> None:
        """Make `serve` return after the calls that are already pending."""
        self._calls.put(None)


class ThreadCall(Generic[T]):
    """A call in a thread, which is tracked until it returns even if its caller is canceled."""

    def __init__(self) -> None:
        self.threads = current_threads.get() or AttemptThreads()
        self._state: Future[None] = Future()
        """The function's progress. `cancel()` succeeds only if it has not started."""
        self._results: list[T] = []
        self.thread_id: int | None = None

    @property
    def was_skipped(self) -> bool:
        """Whether the caller was canceled before the function could start."""
        return self._state.cancelled()

    async def run(self, work: Callable[[], T], threads: anyio.CapacityLimiter | SerialExecutor, *, shield: bool) -> T:
        """Return the result of `work`, which must not raise.

        With `shield`, a canceled anyio scope does not end the wait for a started thread.

        Raises:
            asyncio.CancelledError: The caller was canceled. A started thread continues.
        """
        self.threads.calls.add(self)
        # anyio 4.17 keeps its callable in a frame that an error's traceback refers to, so it must drop `self`.
        pending = [self._execute]
        try:
            if isinstance(threads, SerialExecutor):
                await threads.run(lambda: pending.pop()(work))
            else:
                # Since anyio 4.17, `abandon_on_cancel=False` also defers `Task.cancel()` until the thread returns.
                await anyio.to_thread.run_sync(lambda: pending.pop()(work), abandon_on_cancel=True, limiter=threads)
        except asyncio.CancelledError:
            is_scope_canceled = anyio.current_effective_deadline() == -math.inf
            if not (shield and is_scope_canceled):
                raise
            if self._state.cancel():  # The function will never start, so there is nothing to wait for.
                raise
            with anyio.CancelScope(shield=True):
                await self.wait()
        finally:
            if self._state.cancel():
                self.threads.calls.discard(self)
        return self.pop_result()

    def _execute(self, work: Callable[[], T]) -> None:
        if self._state.set_running_or_notify_cancel():
            self.thread_id = threading.get_ident()
            try:
                self._results.append(work())
            finally:
                self.threads.calls.discard(self)
                self._state.set_result(None)
                del self  # An error's traceback refers to this frame, so break the reference cycle.

    async def wait(self) -> None:
        """Wait until the function has returned or has been skipped."""
        finished = asyncio.wrap_future(self._state)
        try:
            await asyncio.wait({finished})
        finally:
            finished.cancel()  # The event loop may be closed by the time the thread returns.

    def pop_result(self) -> T:
        """Return the result and drop it, so that an error in it cannot form a reference cycle."""
        return self._results.pop()
