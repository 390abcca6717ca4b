"""The fork server, a process that holds the imported application and forks children.

The server never runs a handler, so every child starts from the same state. It has no
threads and no event loop.

A request is one byte with three file descriptors: the child's socket, its lifeline, and
its status pipe. The child writes its process ID to the status pipe, and the server
writes the child's exit status. Both keep that pipe open, so if the server dies, the
worker still sees the pipe close when the child exits.
"""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import os
import select
import signal
import socket
import struct
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

from actorjobs._compat.processes import clear_exit_handlers, run_exit_handlers
from actorjobs._isolation import child_guard, forking, lifeline
from actorjobs._isolation.child import main as child
from actorjobs._isolation.child.pipe import Pipe
from actorjobs._isolation.process_state import flush_files
from actorjobs._support import platform
from actorjobs._support.framework_hooks import before_fork

STATUS: Final = struct.Struct("?i")
"""A record on a status pipe: `(False, process ID)` or `(True, exit status)`."""

_DESCRIPTORS_PER_REQUEST: Final = 3
_BLOCKED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGPIPE)
"""A process manager may signal every process, but the server must outlast its children."""


def main(fd: int, lifeline_fd: int) -> None:
    """Import the application in a new interpreter, and serve if forking is safe."""
    platform.reset_sigterm_in_forks()  # The application may use a process pool while it is imported.
    lifeline.attach(lifeline_fd)
    child_guard.enter_child()
    pipe = Pipe(fd)
    setup = child.receive_setup(pipe)
    try:
        child.import_application(setup)
        for load in before_fork:
            load()
    except BaseException as error:
        child.report_start_failure(pipe, error)
        sys.exit(1)
    hazard = forking.find_fork_hazard(ignore=(fd, lifeline_fd))
    if hazard is not None:
        pipe.send({"kind": "hazard", "reason": hazard})
        return
    forking.prepare_to_fork()
    pipe.send({"kind": "ready"})
    _Server(pipe, lifeline_fd).serve()


def main_after_fork(fd: int, lifeline_fd: int) -> NoReturn:
    """Serve in a fork of the worker, which has already imported the application."""

    def serve() -> None:
        clear_exit_handlers()
        os.setsid()
        lifeline.attach(lifeline_fd)
        with open(os.devnull, "rb") as null:  # Standard input may be the supervisor's pipe.
            os.dup2(null.fileno(), 0)
        _Server(Pipe(fd), lifeline_fd).serve()

    _run_and_exit(serve)


class _Server:
    def __init__(self, pipe: Pipe, lifeline_fd: int) -> None:
        self._pipe = pipe
        self._lifeline_fd = lifeline_fd
        self._status_pipes: dict[int, int] = {}
        """The status pipe of each child, by process ID."""
        self._wakeup_reader, self._wakeup_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_SIGNALS)
        self._previous_handler = signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGCHLD,))
        signal.set_wakeup_fd(self._wakeup_writer, warn_on_full_buffer=False)

    def serve(self) -> None:
        """Fork and reap children until the worker closes the connection."""
        poll = select.poll()
        poll.register(self._pipe.fileno(), select.POLLIN)
        poll.register(self._wakeup_reader, select.POLLIN)
        while True:
            for fd, _events in poll.poll():
                if fd == self._wakeup_reader:
                    os.read(fd, 1024)
                    self._reap()
                elif (descriptors := self._receive_descriptors()) is not None:
                    self._fork(descriptors)
                else:
                    return

    def _receive_descriptors(self) -> list[int] | None:
        """Receive a request, or return `None` if the pipe has closed."""
        data, descriptors, _flags, _address = socket.recv_fds(self._pipe.get_socket(), 1, _DESCRIPTORS_PER_REQUEST)
        for fd in descriptors:
            os.set_inheritable(fd, False)
        return descriptors if data else None

    def _fork(self, descriptors: list[int]) -> None:
        """Fork a child. If that fails, the worker sees the status pipe close."""
        pid = None
        if len(descriptors) == _DESCRIPTORS_PER_REQUEST:  # The kernel drops any that exceed the open file limit.
            with suppress(OSError):
                pid = os.fork()
        if pid == 0:
            _run_and_exit(lambda: self._run_child(*descriptors))
        if pid is not None:
            self._status_pipes[pid] = descriptors.pop()
        for fd in descriptors:
            os.close(fd)

    def _reap(self) -> None:
        for pid in list(self._status_pipes):
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                continue
            # Kill its subprocesses first, because the ID cannot be reused until the child is reaped.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            status_fd = self._status_pipes.pop(pid)
            with suppress(BrokenPipeError):
                os.write(status_fd, STATUS.pack(True, status))
            os.close(status_fd)

    def _run_child(self, fd: int, lifeline_fd: int, status_fd: int) -> None:
        """Reset a new fork to match a spawned child, and then perform runs."""
        clear_exit_handlers()
        os.setsid()
        lifeline.attach(lifeline_fd)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, self._previous_handler or signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._previous_mask)
        for inherited in (self._lifeline_fd, self._wakeup_reader, self._wakeup_writer, *self._status_pipes.values()):
            os.close(inherited)
        forking.reopen_files()
        forking.reseed_numpy()
        status_pipe = os.fdopen(status_fd, "wb", buffering=0)
        os.register_at_fork(after_in_child=status_pipe.close)
        status_pipe.write(STATUS.pack(False, os.getpid()))
        child.run(fd)


def _run_and_exit(target: Callable[[], None]) -> NoReturn:
    """Call `target` in a fork, and exit without returning to the parent's call stack.

    This skips the interpreter's finalization, which would run the destructors of
    objects that the parent still uses, such as temporary files.
    """
    status = 1
    try:
        try:
            target()
            status = 0
        except SystemExit:
            pass
        except BaseException:
            traceback.print_exc()
        run_exit_handlers()
        flush_files()
    finally:
        os._exit(status)
