"""Stop the subprocesses that handlers have started when a worker process exits.

Otherwise, they would keep running alongside the next attempt. This works only on Linux.
A subprocess in its own session (`start_new_session=True`) is left alone.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress

from actorjobs._compat.processes import get_resource_tracker_pid
from actorjobs._support import platform

TERMINATE_TIMEOUT = 2.0

_terminated: set[int] = set()


def list_subprocesses() -> frozenset[int]:
    return frozenset(_find_descendants())


def terminate_subprocesses(spared: frozenset[int] = frozenset()) -> None:
    """Send SIGTERM to each subprocess that has not received it yet, except those in `spared`."""
    pids = list_subprocesses() - _terminated - spared
    _terminated.update(pids)
    _send_signal(signal.SIGTERM, pids)


def stop_subprocesses() -> None:
    """Terminate all subprocesses, and kill any that remain after `TERMINATE_TIMEOUT`.

    This function blocks.
    """
    deadline = time.monotonic() + TERMINATE_TIMEOUT
    while time.monotonic() < deadline and any(_find_descendants()):
        terminate_subprocesses()  # Repeat this, because a handler may start another subprocess.
        time.sleep(0.02)
    _send_signal(platform.SIGKILL, list_subprocesses())


def _send_signal(signal_number: int, pids: frozenset[int]) -> None:
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal_number)


def _find_descendants() -> Iterator[int]:
    """Yield the IDs of this process's descendants.

    This includes processes that were orphaned when `terminate_subprocesses` stopped
    their parent.
    """
    parents = platform.list_session_processes()
    parents.pop(get_resource_tracker_pid(), 0)  # The tracker cleans up and exits by itself.
    parents.pop(os.getpid(), 0)
    for pid in parents:
        ancestor = pid
        while ancestor in parents and ancestor not in _terminated:
            ancestor = parents[ancestor]
        if ancestor == os.getpid() or ancestor in _terminated:
            yield pid
