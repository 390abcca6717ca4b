"""When a worker process ends, ends the programs that its handlers have started. Otherwise they would go on beside the
next attempt.

Linux only. A program with a session of its own (`start_new_session=True`) is left alone.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

LONGEST_SECONDS = 2.0

_asked = set[int]()


def terminate_subprocesses() -> None:
    """Send each program a SIGTERM, but only one."""
    new = set(_programs()) - _asked
    _asked.update(new)
    _send(signal.SIGTERM, new)


def stop_subprocesses(seconds: float = LONGEST_SECONDS) -> None:
    """End all programs; kill those that take longer. Blocks."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and any(_programs()):
        terminate_subprocesses()  # again and again: a handler may start the next one
        time.sleep(0.02)
    _send(signal.SIGKILL, set(_programs()))


def _send(number: int, programs: set[int]) -> None:
    for pid in programs:
        with suppress(OSError):
            os.kill(pid, number)


def _programs() -> Iterator[int]:
    """The ids of the processes that this process, or one of these, has started. A program whose parent has ended on our
    SIGTERM is still one of them."""
    parents = dict(_session()) if sys.platform == "linux" else {}
    parents.pop(_resource_tracker(), 0)
    parents.pop(os.getpid(), 0)
    for pid in parents:
        above = pid
        while above in parents and above not in _asked:
            above = parents[above]
        if above == os.getpid() or above in _asked:
            yield pid


def _session() -> Iterator[tuple[int, int]]:
    """The living processes of this session, each with its parent."""
    session = os.getsid(0)
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # it has just ended
            state, parent, _group, its_session = path.read_text(errors="replace").rpartition(")")[2].split()[:4]
            if int(its_session) == session and state not in "ZX":
                yield int(path.parent.name), int(parent)


def _resource_tracker() -> int:
    """A process of `multiprocessing` that cleans up and then ends by itself. No public function returns its id."""
    module: Any = sys.modules.get("multiprocessing.resource_tracker")
    return getattr(getattr(module, "_resource_tracker", None), "_pid", None) or 0
