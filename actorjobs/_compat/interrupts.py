"""Raise an exception in a running thread, as Celery's soft time limit requires.

Python has no public API for this. The main thread gets `SIGUSR1`, as it does in Celery,
which also interrupts a system call. Other threads cannot run a signal handler, so they get
the C API's `PyThreadState_SetAsyncExc`, which takes effect only between bytecodes.
"""

from __future__ import annotations

import ctypes
import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial


@contextmanager
def raise_after(seconds: float, error: type[BaseException]) -> Generator[None]:
    """Raise `error` in the current thread if the block takes more than `seconds`."""
    thread = ctypes.c_ulong(threading.get_ident())
    lock = threading.Lock()
    is_finished = False

    def handle_signal(*_: object) -> None:
        if not is_finished:
            raise error

    # The handler stays installed, because the signal may arrive late.
    send_signal = _install_handler(handle_signal)

    def interrupt() -> None:
        with lock:
            if send_signal is not None and not is_finished:
                send_signal()
            elif not is_finished:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(error))

    timer = threading.Timer(seconds, interrupt)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        with lock:
            is_finished = True
            ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, None)  # Clear the exception if it is still pending.
        timer.cancel()


def _install_handler(handler: Callable[..., None]) -> Callable[[], None] | None:
    """Return a function that signals this thread, or `None` on Windows and outside the main thread."""
    if sys.platform != "win32" and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGUSR1, handler)
        return partial(signal.pthread_kill, threading.get_ident(), signal.SIGUSR1)
    return None
