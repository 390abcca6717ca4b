"""Checkpoints, which copy commits from the write-ahead log into the database file.

Before SQLite 3.51.3, a checkpoint can corrupt the file. If it starts on a log that is
already fully copied, and another connection restarts the log with a commit at that
moment, the checkpoint marks the new frames as copied, and they are never written. SQLite's
automatic checkpoint runs after the write lock is released, so two busy processes can meet
that race. The store therefore disables it, and checkpoints only while a second connection
holds the write lock. See https://www.sqlite.org/wal.html#walresetbug.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from pathlib import Path

from actorjobs._store.backends.sqlite.locks import begin_write
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

MAX_LOG_BYTES = 4 << 20
"""The size of the log above which it is checkpointed, about SQLite's own 1,000 pages."""
PRAGMAS = ("wal_autocheckpoint=0", f"journal_size_limit={MAX_LOG_BYTES}")
"""The settings of a connection that writes. A restart shrinks the log, so its size shows when a checkpoint is due."""

_APPLICATION_TABLES = (
    "SELECT 1 FROM sqlite_master WHERE type = 'table' AND name NOT GLOB 'actorjobs_*' AND name NOT GLOB 'sqlite_*'"
)
_FIXED_VERSION = (3, 51, 3)
_FIXED_PATCH_BY_BRANCH = {(3, 44): 6, (3, 50): 7}


def has_checkpoint_race(version: tuple[int, int, int]) -> bool:
    """Return `True` if this release of SQLite can corrupt a file when a checkpoint races with a write."""
    fixed_patch = _FIXED_PATCH_BY_BRANCH.get(version[:2])
    return version < _FIXED_VERSION if fixed_patch is None else version[2] < fixed_patch


def is_shared(connection: sqlite3.Connection) -> bool:
    """Return `True` if the file also has the application's own tables."""
    return bool(connection.execute(_APPLICATION_TABLES).fetchall())


class Checkpointer:
    """The checkpoints of one file. Its methods must not be called concurrently, or inside a write."""

    def __init__(self, database: str, *, durable: bool) -> None:
        self._path = os.path.realpath(database)
        self._durable = durable
        self._connections: list[sqlite3.Connection] = []
        self._copied_version: int | None = None

    def limit_log(self, lock_timeout: float) -> None:
        """Checkpoint a long log, so that the next write can restart it."""
        with suppress(FileNotFoundError):
            if os.path.getsize(f"{self._path}-wal") > MAX_LOG_BYTES:
                with suppress_instrumentation():
                    self._checkpoint(lock_timeout)

    def update_shared_file(self) -> None:
        """Checkpoint a file that has the application's tables and has changed, unless it is locked.

        An application that backs up its file by copying it would otherwise miss commits.
        """
        # The next call tries again, and a lasting error also fails the store's writes.
        with suppress(sqlite3.Error, OSError), suppress_instrumentation():
            reader, _ = self._connect()
            [(version,)] = reader.execute("PRAGMA data_version")
            if version == self._copied_version or not is_shared(reader):
                return
            if self._checkpoint(lock_timeout=0):
                self._copied_version = version

    def close(self) -> None:
        """Update a shared file once more, because the application's connection may stay open."""
        if self._connections:  # A new connection could apply the log to a file that has since been replaced.
            self.update_shared_file()
        while self._connections:
            self._connections.pop().close()

    def _checkpoint(self, lock_timeout: float) -> bool:
        """Copy the log, and return `False` if a reader has held back part of it."""
        copier, lock_holder = self._connect()
        begin_write(lock_holder, self._path, lock_timeout)
        try:
            [(is_busy, frames, copied)] = copier.execute("PRAGMA wal_checkpoint(PASSIVE)")
        finally:
            lock_holder.rollback()
        return not is_busy and copied == frames

    def _connect(self) -> list[sqlite3.Connection]:
        uri = f"{Path(self._path).as_uri()}?mode=rw"  # A file that was deleted must not be created again.
        while len(self._connections) < 2:
            connection = sqlite3.connect(uri, uri=True, check_same_thread=False, isolation_level=None)
            connection.execute(f"PRAGMA synchronous={'FULL' if self._durable else 'OFF'}")
            self._connections.append(connection)
        return self._connections
