"""Purge deleted data from the write-ahead log (WAL).

Truncating the log requires a moment without readers, which never comes with a
replication tool such as Litestream. Such a tool does let SQLite *restart* the log once
it is long enough. A restart proves that every frame has been checkpointed, but leaves
the old frames in the file, so they are then overwritten.

See https://www.sqlite.org/fileformat2.html#walformat.
"""

from __future__ import annotations

import os
import sqlite3

from actorjobs._store.backends.sqlite.locks import begin_in_turn

CHECKPOINT_FRAMES = 1000
"""The length of the log at which SQLite and Litestream checkpoint by default."""
MAX_OVERWRITE_BYTES = 256 << 20
"""The maximum size of a log that is overwritten, because that blocks writers."""
READER_TIMEOUT_MILLISECONDS = 200
"""The time for which each try blocks writers while it waits for readers."""
_PADDING_PAGES = 64
_SALTS = slice(16, 24)


class WalPurge:
    """The removal of the frames that the log contains at the first try."""

    def __init__(self, database: str, lock_timeout: float) -> None:
        self._database = database
        self._lock_timeout = lock_timeout
        self._path = f"{os.path.realpath(database)}-wal"
        self._salts: bytes | None = None
        self._frames = 0

    def try_purge(self, connection: sqlite3.Connection) -> bool:
        """Return whether the frames are gone. This ends the caller's write transaction."""
        if self._salts is None:
            self._salts = self._read_salts()
        elif self._read_salts() != self._salts and os.path.getsize(self._path) <= MAX_OVERWRITE_BYTES:
            self._overwrite(connection)
            return True
        connection.execute("COMMIT")
        # This checkpoint takes the write lock itself. But if another writer keeps the lock,
        # SQLite checkpoints without it, which is the race that `checkpoints` describes. So
        # wait for the current writer, and keep the next one from starting.
        with begin_in_turn(connection, self._database, self._lock_timeout):
            connection.execute("COMMIT")
            connection.execute(f"PRAGMA busy_timeout={READER_TIMEOUT_MILLISECONDS}")
            is_busy, self._frames, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        return not is_busy

    def prompt_restart(self, connection: sqlite3.Connection) -> None:
        """Pad the log until it is due for a checkpoint, unless it has restarted."""
        if 0 <= self._frames < CHECKPOINT_FRAMES and self._read_salts() == self._salts:
            _write_padding(connection, CHECKPOINT_FRAMES - self._frames)
            connection.execute("DROP TABLE actorjobs_padding")

    def _read_salts(self) -> bytes:
        """Return the header fields that change whenever the log restarts."""
        # Closing a file drops this process's locks on it, but SQLite never locks the log.
        with open(self._path, "rb") as file:
            return file.read(_SALTS.stop)[_SALTS]

    def _overwrite(self, connection: sqlite3.Connection) -> None:
        """Overwrite the unused end of the log with a transaction that is rolled back."""
        size = os.path.getsize(self._path)
        # Frames are written in order, so the file grows only after the last old frame.
        while os.path.getsize(self._path) <= size:
            _write_padding(connection, _PADDING_PAGES)
        connection.execute("ROLLBACK")


def _write_padding(connection: sqlite3.Connection, pages: int) -> None:
    connection.execute("CREATE TABLE IF NOT EXISTS actorjobs_padding (zeros)")
    connection.execute("INSERT INTO actorjobs_padding SELECT zeroblob(? * page_size) FROM pragma_page_size", (pages,))
