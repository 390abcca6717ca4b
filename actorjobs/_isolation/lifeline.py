"""A pipe that ties a process group to the life of its worker. This requires Linux.

The leader of the group enables signal-driven I/O on the read end, with SIGKILL as the
signal. The kernel then kills the group as soon as the worker writes to the pipe, closes
it, or dies. Unlike a parent-death signal, this works for a process that is not the
worker's own child. Unlike `killpg`, it cannot hit a process that has reused the ID.
"""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import fcntl
import os
import select
import signal
from weakref import WeakSet


class Lifeline:
    """The worker's side of the pipe.

    Attributes:
        reader: The descriptor that the other process passes to `attach`. The worker
            keeps it open too, so that it can kill a group whose leader has exited.
    """

    def __init__(self) -> None:
        self.reader, writer = os.pipe()
        self._writer = os.fdopen(writer, "wb", buffering=0)
        _lifelines.add(self)

    def kill(self) -> None:
        """Kill the process group now, or as soon as it attaches."""
        if not self._writer.closed:
            self._writer.write(b"\0")
            self._writer.close()
            os.close(self.reader)

    def disown(self) -> None:
        """Close a fork's copy of the write end, which would hide the worker's death."""
        self._writer.close()


def attach(reader: int) -> None:
    """Tie the process group that this process leads to the worker."""
    group = os.getpid()
    os.set_inheritable(reader, False)
    fcntl.fcntl(reader, fcntl.F_SETOWN, -group)
    fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(reader, fcntl.F_SETFL, os.O_ASYNC)
    poll = select.poll()
    poll.register(reader, select.POLLIN)
    if poll.poll(0):  # The worker acted before the signal was set up.
        os.killpg(group, signal.SIGKILL)


_lifelines: WeakSet[Lifeline] = WeakSet()


def _disown_lifelines() -> None:
    for lifeline in _lifelines:
        lifeline.disown()


os.register_at_fork(after_in_child=_disown_lifelines)
