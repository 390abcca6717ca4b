"""Wake the workers of a SQLite file through Unix sockets.

Each worker binds a datagram socket in a directory next to the file. A process that has
written to the file sends a signal to each socket. A signal is only a hint: without it,
a worker finds the run with its next poll.

A signal with a topic wakes one queue immediately. Other commits may concern every queue,
so workers throttle those signals.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import socket
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

from actorjobs._support import platform
from actorjobs._tasks import wait_for_event

COMMITTED = b"c"
PENDING = b"p"
"""The signal for a write in an application's transaction, which has no commit event."""
TOPIC = b"t"
"""The prefix of a topic that has due runs."""
SIGNAL_KEY = "actorjobs_signal"
"""The key in `Connection.info` of a signal that replaces `COMMITTED` for the open transaction."""

MAX_RECIPIENTS = 4
"""The number of workers that get a topic. Each of them takes the write lock to try a claim."""
MIN_BUFFERED_SIGNALS = 10
"""The number of signals that can fill a socket's buffer (`max_dgram_qlen` on Linux)."""
MAX_SIGNAL_BYTES = 1024
WATCH_SECONDS = 3.0
"""The time for which a worker keeps checking the file after a `PENDING` signal."""
FIRST_CHECK_SECONDS = 0.002
STALE_SECONDS = 60.0
"""The age above which a socket that refuses signals cannot be one that is being bound."""
MAX_ADDRESS_BYTES = 100
"""The size of `sun_path`, which is 104 bytes on macOS and 108 on Linux, with a margin."""

_random = random.Random()


def encode_topic(topic: str) -> bytes:
    return TOPIC + topic.encode()


def wakeup_directory(database: str) -> str:
    return f"{os.path.realpath(database)}-wakeups"


def wake_workers(directory: str, signal: bytes = COMMITTED, *, skip: str | None = None) -> None:
    """Signal every socket except `skip`, without blocking or raising."""
    with suppress(OSError):
        names = [name for name in os.listdir(directory) if name != skip]
        if not names:
            return
        _random.shuffle(names)
        with platform.create_unix_datagram_socket() as sender:
            for index, name in enumerate(names):
                if index == MAX_RECIPIENTS and signal.startswith(TOPIC):
                    signal = COMMITTED
                # A worker whose buffer is full is about to wake all its queues anyway.
                with suppress(OSError), _address(directory, name) as address:
                    try:
                        sender.sendto(signal, address)
                    except ConnectionRefusedError:
                        if time.time() - os.stat(address).st_mtime > STALE_SECONDS:
                            os.unlink(address)


def wake_workers_of(dbapi_connection: Any, signal: bytes) -> None:
    """Signal the workers of the file that an application's connection has open."""
    # The URL may be relative to another working directory, or be missing altogether.
    with closing(dbapi_connection.cursor()) as cursor:
        cursor.execute("PRAGMA database_list")
        _, _, file = cursor.fetchall()[0]
    if file:
        wake_workers(wakeup_directory(file), signal)


@contextmanager
def _address(directory: str, name: str) -> Generator[str]:
    """Yield a path to the socket that is short enough for a socket address."""
    path = os.path.join(directory, name)
    if len(os.fsencode(path)) <= MAX_ADDRESS_BYTES:
        yield path
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"  # This exists only on Linux.
    finally:
        os.close(descriptor)


def _share_like(database: str, directory: str, address: str) -> None:
    """Let every user who can write to the database signal the socket."""
    stat = os.stat(database)
    mode = stat.st_mode & 0o666
    searchable = (mode & 0o444) >> 2
    for path, permissions in ((directory, mode | searchable), (address, mode)):
        with suppress(PermissionError):  # The directory may belong to another user.
            os.chmod(path, permissions)
            platform.copy_owner(stat, path)


class WakeupListener:
    """The socket of one worker. Without a bound socket, the worker falls back to polling."""

    def __init__(self, on_topic: Callable[[str], None]) -> None:
        self._on_topic = on_topic
        self._expects_commit = asyncio.Event()
        self._signaled = asyncio.Event()
        self._pending_at = -math.inf
        self._is_bound = True

    @contextmanager
    def bind(self, database: str, name: str) -> Generator[None]:
        loop = asyncio.get_running_loop()
        directory = wakeup_directory(database)
        with ExitStack() as stack:
            try:
                receiver = stack.enter_context(platform.create_unix_datagram_socket())
                os.makedirs(directory, 0o700, exist_ok=True)
                with _address(directory, name) as address:
                    receiver.bind(address)
                    _share_like(database, directory, address)
                loop.add_reader(receiver.fileno(), self._receive, receiver)
                stack.callback(loop.remove_reader, receiver.fileno())
            except OSError:  # For example, the platform or the file system has no sockets.
                self._is_bound = False
            try:
                yield
            finally:
                with suppress(OSError):
                    os.unlink(os.path.join(directory, name))

    def _receive(self, receiver: socket.socket) -> None:
        signals: list[bytes] = []
        with suppress(BlockingIOError):
            while True:
                signals.append(receiver.recv(MAX_SIGNAL_BYTES))
        if len(signals) >= MIN_BUFFERED_SIGNALS:  # A topic may have been dropped.
            self._signaled.set()
        if PENDING in signals:
            self._pending_at = time.monotonic()
            self._expects_commit.set()
        for signal in set(signals):
            if signal.startswith(TOPIC):
                self._on_topic(signal.removeprefix(TOPIC).decode(errors="replace"))
            else:
                self._signaled.set()

    async def throttle(self, seconds: float) -> None:
        """Ignore `COMMITTED` for a while, or until an application's transaction dispatches."""
        await asyncio.sleep(FIRST_CHECK_SECONDS)
        await wait_for_event(self._expects_commit, seconds - FIRST_CHECK_SECONDS)

    async def wait(self, interval: float) -> None:
        """Wait for a signal, or for up to `interval` seconds while a commit is expected."""
        elapsed = time.monotonic() - self._pending_at
        # Most transactions commit right after their dispatch, so the first checks come sooner.
        timeout = min(max(elapsed, FIRST_CHECK_SECONDS), interval)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout if elapsed < WATCH_SECONDS or not self._is_bound else None):
                await self._signaled.wait()
        self._signaled.clear()
        self._expects_commit.clear()
