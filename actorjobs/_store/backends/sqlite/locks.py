"""Fair access to SQLite's write lock.

SQLite's write lock is not fair, so a process that writes constantly can starve another
for many seconds. Therefore, only the process that has locked the `-turn` file requests
the write lock, and the previous writer has to queue behind it.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

from actorjobs._store.backends.sqlite.errors import is_lock_error
from actorjobs._support import platform

LOCK_RETRY_SECONDS = 0.001


def begin_write(connection: sqlite3.Connection, database: str, timeout: float) -> None:
    """Begin a write transaction, and let the next process request the lock."""
    with begin_in_turn(connection, database, timeout):
        pass


@contextmanager
def begin_in_turn(connection: sqlite3.Connection, database: str, timeout: float) -> Generator[None]:
    """Begin a write transaction. No other store can begin one during the block, even after a commit.

    Raises:
        BlockingIOError: The `-turn` file was not locked within `timeout` seconds.
        sqlite3.OperationalError: The write lock was not acquired in that time.
    """
    deadline = time.monotonic() + timeout
    descriptor = _open_lock_file(database)
    try:
        retry_while_locked(lambda: platform.lock_file(descriptor), deadline)
        # SQLite's own busy handler would sleep for up to 100 ms at a time.
        connection.execute("PRAGMA busy_timeout=0")
        retry_while_locked(lambda: connection.execute("BEGIN IMMEDIATE"), deadline)
        yield
    finally:
        connection.execute(f"PRAGMA busy_timeout={timeout * 1000:.0f}")
        # Closing alone would not unlock the file if this process has forked in the
        # meantime.
        platform.unlock_file(descriptor)
        os.close(descriptor)


def _open_lock_file(database: str) -> int:
    """Open the `-turn` file, which any user who can read the database can lock."""
    with suppress(FileNotFoundError):
        return os.open(f"{database}-turn", os.O_RDONLY)
    stat = os.stat(database)
    descriptor = os.open(f"{database}-turn", os.O_RDONLY | os.O_CREAT, stat.st_mode & 0o666)
    # Keep the file accessible to the database's owner, as SQLite does for its own
    # files.
    if platform.is_root():
        platform.copy_owner(stat, descriptor)
    return descriptor


def retry_while_locked(call: Callable[[], object], deadline: float) -> None:
    """Retry `call` until it acquires its lock or the deadline passes."""
    while True:
        try:
            call()
            return
        except (BlockingIOError, sqlite3.OperationalError) as error:
            if not is_lock_error(error) or time.monotonic() >= deadline:
                raise
        time.sleep(LOCK_RETRY_SECONDS)
