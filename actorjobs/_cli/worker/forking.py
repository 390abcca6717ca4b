"""Start worker processes by forking, or by spawning where forking is unsafe."""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import os
import select
import selectors
import signal
import subprocess
from collections.abc import Callable, Sequence
from random import Random
from types import FrameType
from typing import Final

from anyio import CapacityLimiter

from actorjobs._cli.worker.process import COMMAND, FORCE_STOP, OVER_MEMORY, build_child_variables, run_on_uvloop
from actorjobs._compat.processes import clear_exit_handlers
from actorjobs._isolation.forking import reseed_numpy
from actorjobs._runtime.broker import open_notifier
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from actorjobs.config import Settings

_STDIN: Final = 0
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)


def import_drivers(settings: Settings) -> None:
    """Import the drivers that these settings require, without connecting."""

    async def load() -> None:
        CapacityLimiter(1)
        store = await open_store(settings.store_url, namespace=settings.namespace, clock=SystemClock())
        open_notifier(settings, store=store, clock=SystemClock(), random=Random())

    run_on_uvloop(load())


class ChildPipe:
    """A child's standard input, which closes when the parent dies.

    A thread in the child reads the pipe continuously, so an unread byte means that the
    child's interpreter is not running.
    """

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()

    def ping(self) -> bool:
        """Return whether the child has read the last ping, and if so, send another."""
        with selectors.PollSelector() as selector:
            selector.register(self.reader, selectors.EVENT_READ)
            if selector.select(0):
                return False
        os.write(self.writer, b".")
        return True

    def report_over_memory(self) -> None:
        os.write(self.writer, OVER_MEMORY)

    def force_stop(self) -> None:
        os.write(self.writer, FORCE_STOP)


class Parent:
    """The signal handling and process creation of a supervisor.

    The parent uses no threads or event loop because neither would survive a fork.
    """

    def __init__(self, children: int) -> None:
        self.stop_requests = 0
        """The number of stop signals received."""
        self.pipes = [ChildPipe() for _ in range(children)]
        self._wakeup_reader, self._wakeup_writer = os.pipe()
        os.set_blocking(self._wakeup_writer, False)
        self._previous_handlers = {number: signal.signal(number, self._on_signal) for number in _SIGNALS}
        signal.set_wakeup_fd(self._wakeup_writer, warn_on_full_buffer=False)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self.stop_requests += number != signal.SIGCHLD

    def wait(self, timeout: float) -> None:
        """Block until a signal arrives, a child exits, or `timeout` seconds pass."""
        if select.select([self._wakeup_reader], [], [], timeout)[0]:
            os.read(self._wakeup_reader, 1024)

    def fork(self, index: int, target: Callable[[], int]) -> int:
        """Fork a child that runs `target`, and return its PID.

        In the child, this raises `SystemExit` with the status that `target` returns.
        """
        sys.stdout.flush()
        sys.stderr.flush()
        # Block signals until the child has replaced the parent's handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        pid = os.fork()
        if pid == 0:
            self._init_child(index)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        if pid == 0:
            raise SystemExit(target())
        return pid

    def _init_child(self, index: int) -> None:
        """Reset a forked child to match a freshly spawned interpreter."""
        signal.set_wakeup_fd(-1)
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)
        os.dup2(self.pipes[index].reader, _STDIN)
        pipes = [fd for pipe in self.pipes for fd in (pipe.reader, pipe.writer)]
        for fd in {*pipes, self._wakeup_reader, self._wakeup_writer} - {_STDIN}:
            os.close(fd)
        os.environ.update(build_child_variables())
        clear_exit_handlers()
        reseed_numpy()
        # Ctrl+C in a terminal signals the whole process group. Only the parent should get it and forward it.
        os.setsid()

    def spawn(self, index: int, arguments: Sequence[str]) -> int:
        """Spawn `actorjobs` with these arguments and return the child's PID."""
        # os.posix_spawn cannot start a session if Python was built for an old glibc, as conda-forge's 3.12 is.
        process = subprocess.Popen(
            [*COMMAND, *arguments],
            env=os.environ | build_child_variables(),
            stdin=self.pipes[index].reader,
            start_new_session=True,
        )
        process.returncode = 0  # The supervisor reaps the process, so Popen must not.
        return process.pid
