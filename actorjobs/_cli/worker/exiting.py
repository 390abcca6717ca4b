"""End a worker's process without waiting for the application's threads and tasks.

Python would wait for them indefinitely, and the process would then never be restarted.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
import time
from contextlib import suppress
from typing import NoReturn

from actorjobs._isolation.process_state import flush_files
from actorjobs._support import platform
from actorjobs._support.debugger import detect_pause
from actorjobs._tasks import start_task
from actorjobs._worker.subprocesses import stop_subprocesses

EXIT_TIMEOUT = 0.5


def prepare_exit() -> bool:
    """Stop the subprocesses, and return whether Python can exit normally."""
    stop_subprocesses()
    # A handler may be in a debugger, or ignoring cancellation. Its run has already been released.
    if detect_pause() or not _join_threads():
        return False
    flush_open_files()
    return True


async def prepare_loop_close() -> bool:
    """Cancel the other tasks, and return whether they and all `asyncio.to_thread()` calls ended."""
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks and (await asyncio.wait(tasks, timeout=EXIT_TIMEOUT))[1]:
        return False
    joining = start_task(asyncio.get_running_loop().shutdown_default_executor())
    await asyncio.wait({joining}, timeout=EXIT_TIMEOUT)
    if not joining.done():
        flush_open_files()
    return joining.done()


def exit_now(status: int) -> NoReturn:
    """Exit without joining threads or calling `atexit` handlers."""
    stop_subprocesses()
    if detect_pause():
        platform.reset_terminal()
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # A closed stream must not prevent the exit.
            stream.flush()
    os._exit(status)


def flush_open_files() -> None:
    """Flush all files that the application has left open.

    At exit, Python 3.14 flushes only the files that it frees. That excludes objects frozen
    by `gc.freeze()` and globals of a module that a function still references.
    """
    gc.unfreeze()
    flush_files()


def _join_threads() -> bool:
    """Wait briefly for all non-daemon threads, and return whether they exited."""
    deadline = time.monotonic() + EXIT_TIMEOUT
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and not thread.daemon:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                return False
    return True
