"""The standard library's internals for starting and ending a Python process.

`multiprocessing` needs most of them too, but has no public API for any.
"""

from __future__ import annotations

import atexit
import logging
import subprocess
import sys
import threading
import weakref
from collections.abc import Sequence
from typing import Any, cast

from actorjobs._compat.changes import fallback


@fallback((), "Python", "child processes do not inherit interpreter options such as -O")
def get_interpreter_flags() -> Sequence[str]:
    """Return the command-line options that reproduce this interpreter's settings."""
    return list(cast("Any", subprocess)._args_from_interpreter_flags())


def get_base_executable() -> str:
    """Return the path of the interpreter that a virtual environment's launcher starts."""
    return str(cast("Any", sys)._base_executable)


@fallback(0, "Python", "a worker's shutdown may kill the resource tracker of `multiprocessing`")
def get_resource_tracker_pid() -> int:
    """Return the process ID of the `multiprocessing` resource tracker, or 0."""
    module = sys.modules.get("multiprocessing.resource_tracker")
    return 0 if module is None else module._resource_tracker._pid or 0


def clear_exit_handlers() -> None:
    """Drop the application's exit handlers so that only the parent runs them.

    Otherwise, the first fork to exit could delete a temporary directory that the others
    still use.
    """
    atexit._clear()  # pyright: ignore[reportPrivateUsage]
    atexit.register(logging.shutdown)
    finalize: Any = weakref.finalize
    for finalizer in list(finalize._registry):
        finalizer.atexit = False
    if finalize._registered_with_atexit:  # Unlike the assignment, this fails if the attribute is renamed.
        finalize._registered_with_atexit = False  # The next finalizer registers the hook again.


@fallback(None, "Python", "forked child processes skip their exit handlers")
def run_exit_handlers() -> None:
    """Join the non-daemon threads and call the exit handlers, which `os._exit` skips."""
    cast("Any", threading)._shutdown()
    atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]
