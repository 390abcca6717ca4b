"""How the parent of worker processes starts them: by a fork, or as new interpreters where a fork is not safe."""

from __future__ import annotations

import atexit
import logging
import os
import select
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final

from anyio import CapacityLimiter

from actorjobs._cli.worker.process import CHILD_VARIABLE, run_on_uvloop
from actorjobs._runtime.broker import get_destination
from actorjobs._store import open_store
from actorjobs._support.clock import SystemClock
from actorjobs.config import Settings

_STDIN: Final = 0
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)
_CONNECTIONS: Final = ("socket:", "anon_inode:[eventpoll]")


def import_drivers(settings: Settings) -> None:
    """Import what a runtime with these settings will need, without connecting to anything."""

    async def make() -> None:
        CapacityLimiter(1)
        get_destination(settings)
        await open_store(settings.store_url, namespace=settings.namespace, clock=SystemClock())

    run_on_uvloop(make())


def find_fork_hazard() -> str | None:
    """What makes a fork of this process unsafe; None if nothing does. A thread would be missing in the child, with what
    it has locked. Connections and event loops would be used by all processes at once."""
    if sys.platform != "linux":
        return "this system does not fork safely"
    threads = len(os.listdir("/proc/self/task")) - 1
    if threads:
        named = [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]
        return f"importing the application starts threads ({', '.join(named) or f'{threads} of a library'})"
    if any(_target(file).startswith(_CONNECTIONS) for file in Path("/proc/self/fd").iterdir() if int(file.name) > 2):
        return "importing the application opens a connection or an event loop"
    return None


def _target(file: Path) -> str:
    try:
        return str(file.readlink())
    except OSError:  # the listing's own
        return ""


def _leave_exits_to_parent() -> None:
    """Forget what the application wanted to be done at its exit: the first worker that ends would delete a temporary
    folder that the others still use."""
    atexit._clear()  # pyright: ignore[reportPrivateUsage]
    atexit.register(logging.shutdown)
    finalize: Any = weakref.finalize
    for one in [*finalize._registry]:
        one.atexit = False
    finalize._registered_with_atexit = False  # the next one does it again


class Parent:
    """The signals that a parent process gets, and a pipe that its children have as standard input. The pipe closes when
    the parent dies. It has neither threads nor an event loop, which would not survive a fork."""

    def __init__(self) -> None:
        self.stops = 0
        """How often it was asked to stop."""
        self._lifeline = os.pipe()
        self._woken, self._wake = os.pipe()
        os.set_blocking(self._wake, False)
        self._handlers_before = {number: signal.signal(number, self._signaled) for number in _SIGNALS}
        signal.set_wakeup_fd(self._wake, warn_on_full_buffer=False)

    def _signaled(self, number: int, _frame: FrameType | None) -> None:
        self.stops += number != signal.SIGCHLD

    def wait(self, seconds: float) -> None:
        """Until a signal arrives or a child ends, for at most so long."""
        if select.select([self._woken], [], [], seconds)[0]:
            os.read(self._woken, 1024)

    def fork(self, perform: Callable[[], int]) -> int:
        """Start a child that exits with what `perform` returns. Its process id. In the child it raises `SystemExit`."""
        sys.stdout.flush()
        sys.stderr.flush()
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # the child must not take one for the parent's
        pid = os.fork()
        if pid == 0:
            self._leave()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        if pid == 0:
            raise SystemExit(perform())
        return pid

    def _leave(self) -> None:
        """In a child: become what a new interpreter would be."""
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers_before.items():
            signal.signal(number, handler or signal.SIG_DFL)
        os.dup2(self._lifeline[0], _STDIN)
        for end in (self._lifeline[1], self._woken, self._wake):
            os.close(end)
        os.environ[CHILD_VARIABLE] = "1"
        _leave_exits_to_parent()
        # Ctrl-C in a terminal signals the whole process group. Only the parent must get it, and passes it on.
        os.setsid()

    def spawn(self, arguments: Sequence[str]) -> int:
        """Start `actorjobs` with these arguments as a child. Its process id."""
        # Not os.posix_spawn: in a Python built for an old glibc, such as conda-forge's, it cannot start a session.
        started = subprocess.Popen(
            [sys.executable, "-m", "actorjobs", *arguments],
            env=os.environ | {CHILD_VARIABLE: "1"},
            stdin=self._lifeline[0],
            start_new_session=True,
        )
        started.returncode = 0  # this object must not wait for the process: the fleet does
        return started.pid
