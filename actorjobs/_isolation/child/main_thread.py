"""Run `def` handlers in the main thread of a child process.

Only the main thread can install signal handlers, and only there does a signal interrupt
a blocking call.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from actorjobs._support.greenlets import resolve_future

T = TypeVar("T")


class MainThread(Executor):
    """An executor that runs calls one at a time in the thread that calls `serve`."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._running: Future[Any] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a call is running, which it may be after its caller has stopped waiting."""
        running = self._running
        return running is not None and running.running()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        self._calls.put((future, partial(fn, *args, **kwargs)))
        return future

    def serve(self, background: Callable[[], object]) -> None:
        """Run `background` in a new thread, and execute calls until it finishes.

        Any error from `background` is re-raised.
        """
        finished: Future[object] = Future()
        finished.add_done_callback(lambda _: self._calls.put(None))
        threading.Thread(target=resolve_future, args=(finished, background), name="event-loop", daemon=True).start()
        while (call := self._calls.get()) is not None:
            self._running = call[0]
            resolve_future(*call)
            # Do not keep the payload and the result alive while waiting.
            self._running = None
            del call
        finished.result()
