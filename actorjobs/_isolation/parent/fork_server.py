"""The worker's handles for a fork server and for the children that it forks.

A server starts in one of two ways. `actorjobs worker` forks it before opening the
runtime, so that the worker shares the application's memory too. Otherwise, it is a new
interpreter that imports the application when the first child is needed.
"""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from typing import Final, NamedTuple

from actorjobs._isolation import forking, messages
from actorjobs._isolation.child import fork_server as server
from actorjobs._isolation.lifeline import Lifeline
from actorjobs._isolation.logs import replay_record
from actorjobs._isolation.messages import Message, ProtocolError
from actorjobs._isolation.parent.process import (
    SHUTDOWN_TIMEOUT,
    START_SECONDS,
    ProcessHandle,
    describe_status,
    spawn,
    start_error,
)
from actorjobs._tasks import start_task
from actorjobs.errors import ProcessDied

logger = logging.getLogger("actorjobs.worker")

REAP_INTERVAL: Final = 0.01


class _Connection(NamedTuple):
    """A server's process, and the worker's ends of its socket and lifeline."""

    process: ProcessHandle
    sock: socket.socket
    lifeline: Lifeline

    def close(self) -> None:
        """Kill the server. Its children are unaffected."""
        self.lifeline.kill()
        self.process.kill()  # It may not have attached to the lifeline yet.
        self.sock.close()


_preforked: list[_Connection] = []
"""The server that `prefork` has started, until a pool adopts it."""


@contextmanager
def prefork() -> Generator[None]:
    """Fork a server for the runtime that opens inside the block, if forking is safe."""
    hazard = forking.find_fork_hazard()
    if hazard is None:
        with suppress(OSError):  # The pool will spawn a server, and report the error if that fails too.
            _preforked.append(_fork_server())
    else:
        # A spawned server may still succeed, because it imports only the isolated handlers.
        logger.debug("Not forking the fork server from the worker because %s", hazard)
    try:
        yield
    finally:
        if _preforked:
            connection = _preforked.pop()
            connection.close()
            with suppress(ChildProcessError):
                os.waitpid(connection.process.pid, 0)


def _fork_server() -> _Connection:
    forking.prepare_to_fork()
    with _open_channel() as (worker_socket, server_socket, lifeline):
        pid = os.fork()
        if pid == 0:
            worker_socket.close()
            server.main_after_fork(server_socket.detach(), lifeline.reader)
        return _Connection(_PreforkedProcess(pid), worker_socket, lifeline)


async def _spawn_server() -> _Connection:
    with _open_channel() as (worker_socket, server_socket, lifeline):
        descriptors = (server_socket.fileno(), lifeline.reader)
        process = await spawn(server.__name__, descriptors, pass_fds=descriptors)
        return _Connection(process, worker_socket, lifeline)


@contextmanager
def _open_channel() -> Generator[tuple[socket.socket, socket.socket, Lifeline]]:
    """Yield the worker's socket, the server's socket, and a lifeline for a new server."""
    worker_socket, server_socket = socket.socketpair()
    with server_socket, ExitStack() as cleanup:
        cleanup.callback(worker_socket.close)
        lifeline = Lifeline()
        cleanup.callback(lifeline.kill)
        yield worker_socket, server_socket, lifeline
        cleanup.pop_all()


class ForkServer:
    """A fork server, from its start until it exits.

    Args:
        setup: The setup message for a spawned server.
        preforked: A server that is already running, and that needs no setup.
    """

    def __init__(self, setup: Message, preforked: _Connection | None = None) -> None:
        self._connection = preforked
        self._loop = asyncio.get_running_loop()
        self._ready: asyncio.Future[None] = self._loop.create_future()
        self._hazard: str | None = None
        self._import_error: Message | None = None
        self._failure: str | None = None
        self._is_stopping = False
        self._kill_timer: asyncio.TimerHandle | None = None
        self._fork_lock = asyncio.Lock()
        # Use an empty context, because the server outlives the run that starts it.
        self._exited = start_task(self._supervise(setup), name="fork server", context=Context())

    @classmethod
    def adopt(cls) -> ForkServer | None:
        """Return the server that `prefork` has started, if there is one."""
        return cls({}, _preforked.pop()) if _preforked else None

    @property
    def needs_replacement(self) -> bool:
        """Whether the server has exited for a reason other than a fork hazard."""
        return self._exited.done() and self._hazard is None

    async def started(self) -> bool:
        """Wait until the server has imported the application.

        Returns:
            `True` if the server can fork, or `False` if children must be spawned.

        Raises:
            ProcessDied: The server failed to start.
        """
        await asyncio.wait((self._ready, self._exited), return_when=asyncio.FIRST_COMPLETED)
        if self._ready.done() or self._hazard is not None:
            return self._ready.done()
        if self._import_error is not None:
            raise start_error(self._import_error)
        raise ProcessDied(f"The child process did not start. Its fork server {self._failure or 'was stopped'}.")

    async def fork(self, fd: int) -> ProcessHandle | None:
        """Fork a child that serves the socket `fd`, or return `None` if that fails."""
        async with self._fork_lock:  # Send one request at a time, so that the socket's buffer never fills.
            assert self._connection is not None
            try:
                async with asyncio.timeout(START_SECONDS):
                    return await _ForkedProcess.start(self._connection.sock, fd)
            except TimeoutError:
                self._kill(f"did not fork within {START_SECONDS:g} s")
            except OSError:
                pass
        return None

    async def close(self) -> None:
        """Stop the server. If it is idle, it gets two seconds to run exit handlers."""
        self._is_stopping = True
        if self._ready.done():
            self._shut_down(socket.SHUT_WR)
            self._kill_after(SHUTDOWN_TIMEOUT)
        else:
            self._kill()
        await asyncio.wait({self._exited})

    def _kill_after(self, seconds: float | None, failure: str | None = None) -> None:
        """Replace the timer that kills the server. `None` only cancels it."""
        if self._kill_timer is not None:
            self._kill_timer.cancel()
        if seconds is not None and not self._exited.done():
            self._kill_timer = self._loop.call_later(seconds, self._kill, failure)

    def _kill(self, failure: str | None = None) -> None:
        """End the connection, which makes `_supervise` kill and reap the server."""
        self._failure = self._failure or failure
        self._shut_down(socket.SHUT_RDWR)

    def _shut_down(self, how: int) -> None:
        if self._connection is not None:
            with suppress(OSError):
                self._connection.sock.shutdown(how)

    async def _supervise(self, setup: Message) -> None:
        if self._connection is not None:
            self._ready.set_result(None)
        else:
            try:
                self._connection = await _spawn_server()
            except OSError as error:
                self._failure = f"could not be spawned: {error}"
                return
            self._kill_after(START_SECONDS, f"did not import the application within {START_SECONDS:g} s")
        try:
            with suppress(asyncio.IncompleteReadError, OSError, ProtocolError):
                await self._listen(self._connection.sock, setup)
        finally:
            self._kill_after(None)
            self._connection.close()
            await self._connection.process.wait()
        self._failure = self._failure or describe_status(self._connection.process.returncode)
        if self._ready.done() and not self._is_stopping:
            logger.warning("The fork server %s; the next child process will start a new one", self._failure)

    async def _listen(self, connection: socket.socket, setup: Message) -> None:
        # The stream gets a duplicate, because `fork` writes to the socket directly.
        reader, writer = await asyncio.open_unix_connection(sock=connection.dup())
        try:
            if not self._ready.done():
                if self._is_stopping:
                    return
                writer.write(messages.pack(setup))
            while True:
                self._on_message(await messages.read(reader))
        finally:
            writer.close()

    def _on_message(self, message: Message) -> None:
        match message["kind"]:
            case "log":
                replay_record(message["record"])
            case "ready":
                self._kill_after(None)
                self._ready.set_result(None)
            case "start_failed":
                self._import_error = message
                self._kill_after(SHUTDOWN_TIMEOUT)
            case "hazard":
                self._hazard = message["reason"]
                self._kill_after(SHUTDOWN_TIMEOUT)
                logger.warning(
                    "Spawning child processes because %s. Each one will import the application and share no memory. "
                    "Open such resources in Runtime(context=...), or set Process(start_method='spawn').",
                    self._hazard,
                )
            case _:
                raise ProtocolError("Received an invalid message.")


class _ForkedProcess:
    """A child of the fork server. The worker can control it even if the server dies."""

    def __init__(self, pid: int, status_fd: int, lifeline: Lifeline) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status_fd = status_fd
        self._lifeline = lifeline

    @classmethod
    async def start(cls, connection: socket.socket, fd: int) -> _ForkedProcess:
        """Request a fork, and wait for the child to report its process ID.

        Raises:
            OSError: The server has died, or it failed to fork.
        """
        with ExitStack() as cleanup:
            lifeline = Lifeline()
            cleanup.callback(lifeline.kill)
            status_reader, status_writer = os.pipe()
            cleanup.callback(os.close, status_reader)
            try:
                socket.send_fds(connection, [b"\0"], [fd, lifeline.reader, status_writer])
            finally:
                os.close(status_writer)
            has_exited, pid = await _read_status(status_reader)
            if has_exited or pid is None:
                raise ChildProcessError("The fork server did not start a child process.")
            cleanup.pop_all()
        return cls(pid, status_reader, lifeline)

    async def wait(self) -> None:
        try:
            _, self.returncode = await _read_status(self._status_fd)
        finally:
            self.kill()
            os.close(self._status_fd)

    def kill(self) -> None:
        self._lifeline.kill()


async def _read_status(fd: int) -> tuple[bool, int | None]:
    """Read a record from a status pipe. Its number is `None` if the pipe has closed."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(fd, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(fd)
    data = os.read(fd, server.STATUS.size)
    return server.STATUS.unpack(data) if len(data) == server.STATUS.size else (True, None)


class _PreforkedProcess:
    """A fork of this process, which asyncio's child watcher knows nothing about."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    async def wait(self) -> None:
        while self._is_running():  # noqa: ASYNC110  # This is called only after `kill`.
            await asyncio.sleep(REAP_INTERVAL)

    def kill(self) -> None:
        if self._is_running():
            os.kill(self.pid, signal.SIGKILL)

    def _is_running(self) -> bool:
        if self.returncode is not None:
            return False
        try:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
        except ChildProcessError:  # The application has reaped it.
            return False
        if pid:
            self.returncode = os.waitstatus_to_exitcode(status)
        return not pid
