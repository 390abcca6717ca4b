"""The main thread of a child process as the place for `def` handlers. Only there can code set signal handlers, and only
there does a signal interrupt a call that waits."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")


class MainThread(Executor):
    """Calls what is submitted in the thread of `serve`, one after the other."""

    def __init__(self) -> None:
        self._calls = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future = Future[T]()
        self._calls.put((future, partial(fn, *args, **kwargs)))
        return future

    def serve(self, beside: Callable[[], object]) -> None:
        """Until `beside` has ended, which gets a thread of its own. Raises its error."""
        ended = Future[object]()
        ended.add_done_callback(lambda _: self._calls.put(None))
        threading.Thread(target=_call, args=(ended, beside), name="event-loop", daemon=True).start()
        while (call := self._calls.get()) is not None:
            _call(*call)
            del call  # it holds the payload and the result
        ended.result()


def _call(future: Future[T], work: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
