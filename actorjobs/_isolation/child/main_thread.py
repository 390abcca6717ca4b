"""Run `def` handlers and hooks in the main thread of a child process.

Only the main thread can install signal handlers, and only there does a signal interrupt
a blocking call.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future

from actorjobs._support.greenlets import resolve_future
from actorjobs._support.threads import SerialExecutor


def serve_main_thread(executor: SerialExecutor, background: Callable[[], object]) -> None:
    """Run `background` in a new thread, and execute calls until it finishes.

    Any error from `background` is re-raised.
    """
    finished: Future[object] = Future()
    finished.add_done_callback(lambda _: executor.shutdown())
    threading.Thread(target=resolve_future, args=(finished, background), name="event-loop", daemon=True).start()
    executor.serve()
    finished.result()
