"""Connections to SQLite.

One thread owns the write connection, so a whole transaction costs a single switch away
from the event loop.

The database uses WAL with `synchronous=FULL`, so an acknowledged commit survives a
power failure. A process signals the workers after each commit (see `wakeups`), and they
confirm the change with `PRAGMA data_version`, which takes microseconds.
"""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from anyio import CancelScope
from sqlalchemy import Connection, Dialect, Engine, create_engine, event
from sqlalchemy.engine import URL
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError, SQLAlchemyError
from sqlalchemy.pool import NullPool, Pool, QueuePool, StaticPool

from actorjobs._model.transaction import STORE_CONNECTION
from actorjobs._store.backends.sqlite import checkpoints
from actorjobs._store.backends.sqlite.errors import ERRORS, is_lock_error
from actorjobs._store.backends.sqlite.file_info import NETWORK_FILE_SYSTEMS
from actorjobs._store.backends.sqlite.locks import begin_write, retry_while_locked
from actorjobs._store.backends.sqlite.urls import database_path, is_in_memory
from actorjobs._store.backends.sqlite.wakeups import (
    COMMITTED,
    SIGNAL_KEY,
    WakeupListener,
    encode_topic,
    wake_workers,
    wakeup_directory,
)
from actorjobs._store.backends.sqlite.wal import WalPurge
from actorjobs._store.schema.columns import HexBytes
from actorjobs._store.schema.tables import metadata
from actorjobs._store.sql.database import (
    Database,
    FileLocked,
    MarkHealthy,
    OnError,
    OnNotification,
    WriteKind,
    in_background,
    redact_url,
    unavailable_error,
    value_rejected,
)
from actorjobs._support import platform
from actorjobs._support.greenlets import is_gevent_patched
from actorjobs._support.platform import file_system
from actorjobs.errors import InvalidOption, StoreUnavailable
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

LOCK_TIMEOUT_SECONDS = 4.0
"""The lock timeout, short enough for a heartbeat to fail in time.

A blocked heartbeat must fail before the default lease is overdue.
"""
POLL_SECONDS = 0.025
"""The minimum interval between wake-ups of all queues, and the poll interval if a commit is due."""
CHECKPOINT_SECONDS = 2.0
"""The interval at which a file that the application shares receives the commits from its log."""
MAX_REBUILD_BYTES = 64 << 20
"""The maximum size of a file that `wipe` rebuilds.

A rebuild blocks writers, so it must finish within `LOCK_TIMEOUT_SECONDS`.
"""
PURGE_TIMEOUT_SECONDS = 8.0
"""The time that `wipe` waits for readers to release the write-ahead log."""
PURGE_RETRY_SECONDS = 0.5
MAX_COMPILED_STATEMENTS = 1500


_open_databases: WeakSet[SqliteDatabase] = WeakSet()
_open_in_parent: set[Path] = set()
"""The files that the parent had open when this process was forked.

SQLite wrongly assumes that this process holds the parent's locks on them.
"""


_idle = threading.Condition()
_active_calls = 0
"""The number of threads that are currently inside SQLite."""
FORK_WAIT_SECONDS = 1.0


def _call_without_fork(call: Callable[[], T]) -> T:
    """Call into SQLite, delaying any fork until the call returns.

    A child process would inherit SQLite's in-memory locks and wait for them forever.
    """
    global _active_calls
    with _idle:
        _active_calls += 1
    try:
        return call()
    finally:
        with _idle:
            _active_calls -= 1
            _idle.notify_all()


def _before_fork() -> None:
    _idle.acquire()
    _idle.wait_for(lambda: _active_calls == 0, FORK_WAIT_SECONDS)


def _after_fork_in_child() -> None:
    global _idle, _active_calls
    _idle = threading.Condition()
    _active_calls = 0
    _open_in_parent.update(Path(str(database.url.database)).resolve() for database in _open_databases)


platform.register_at_fork(
    before=_before_fork, after_in_parent=lambda: _idle.release(), after_in_child=_after_fork_in_child
)


class SqliteDatabase(Database):
    """A database file, or an in-memory database for tests, and its threads."""

    errors = ERRORS

    def __init__(
        self, url: URL, *, inline: bool = False, lock_timeout: float = LOCK_TIMEOUT_SECONDS, durable: bool = True
    ) -> None:
        """Create the database without connecting to it.

        Without `durable`, commits are not synced to disk. This is meant for tests with
        a virtual clock.
        """
        self.url = _resolve_url(url)
        self._in_memory = is_in_memory(self.url)
        self._lock_timeout = lock_timeout
        self._writer_engine = _create_engine(self.url, lock_timeout, durable=durable)
        # Under gevent, the executors' threads would be greenlets, which add no
        # concurrency and cannot be joined at exit.
        self._inline = inline or self._in_memory or is_gevent_patched()
        self._writer = ThreadPoolExecutor(1, "actorjobs-writer")
        self._readers = self._writer if self._in_memory else ThreadPoolExecutor(2, "actorjobs-reader")
        self._reader_engine = (
            self._writer_engine if self._in_memory else _create_engine(self.url, lock_timeout, writer=False)
        )
        self._async_engine: AsyncEngine | None = None
        self._wakeups = None if self._in_memory else wakeup_directory(str(self.url.database))
        self._socket_name = secrets.token_hex(6)
        self._topics: set[str] = set()
        self._checkpointer = checkpoints.Checkpointer(str(self.url.database), durable=durable)
        self._checkpoint_timer: asyncio.TimerHandle | None = None
        if not self._in_memory:
            _open_databases.add(self)

    @property
    def redacted_url(self) -> str:
        return redact_url(self.url, database_path(self.url))

    @property
    def engine(self) -> AsyncEngine:
        if self._in_memory:
            raise InvalidOption(
                "An in-memory store cannot share its only connection. Use a file to query the database directly."
            )
        if self._async_engine is None:
            from sqlalchemy.ext.asyncio import create_async_engine

            self._async_engine = create_async_engine(self.url.set(drivername="sqlite+aiosqlite"))
        return self._async_engine

    async def _run_write(self, work: Callable[[Connection], T], kind: WriteKind, *, throttled: bool = False) -> T:
        is_canceled = False

        def cancel() -> None:
            nonlocal is_canceled
            is_canceled = True

        def work_unless_canceled(connection: Connection) -> T:
            if is_canceled:
                raise StoreUnavailable("The write was canceled while it was waiting for the lock.")
            return work(connection)

        return await self._run_in_thread(self._writer, partial(self._write, work_unless_canceled), on_cancel=cancel)

    def _write(self, work: Callable[[Connection], T]) -> T:
        def with_signal(connection: Connection) -> tuple[T, bytes | None]:
            raw: Any = connection.connection.driver_connection
            before = raw.total_changes
            result = work(connection)
            signal = connection.info.pop(SIGNAL_KEY, COMMITTED)
            return result, signal if raw.total_changes != before else None

        result, signal = self._transact(self._writer_engine, with_signal)
        if signal is not None:
            self._wake_workers(signal)
        return result

    def _wake_workers(self, signal: bytes) -> None:
        if self._wakeups is not None:
            wake_workers(self._wakeups, signal, skip=self._socket_name)

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        return await self._run_in_thread(self._readers, partial(self._transact, self._reader_engine, work))

    def _transact(self, engine: Engine, work: Callable[[Connection], T]) -> T:
        try:
            if engine is not self._reader_engine:
                self._checkpointer.limit_log(self._lock_timeout)
            with suppress_instrumentation(), engine.begin() as connection:
                return work(connection)
        except (IntegrityError, DataError, sqlite3.IntegrityError, sqlite3.DataError) as error:
            raise value_rejected(error) from error
        except (SQLAlchemyError, sqlite3.Error, OSError) as error:
            cause = error.orig if isinstance(error, DBAPIError) else error
            if is_lock_error(cause):
                raise FileLocked(
                    f"Another writer has held the lock on {self.redacted_url} for {self._lock_timeout:g} s. "
                    "A process is making a large write or was stopped in the middle of a write, or this dispatch is "
                    "inside one of your own transactions. In that case, pass the transaction as tx=."
                ) from None
            raise unavailable_error(error, self) from error

    async def _run_in_thread(
        self, executor: ThreadPoolExecutor, call: Callable[[], T], on_cancel: Callable[[], None] = lambda: None
    ) -> T:
        if self._inline:
            return _call_without_fork(call)
        try:
            submitted = executor.submit(_call_without_fork, call)
        except RuntimeError:
            raise StoreUnavailable(f"The store at {self.redacted_url} is closed.") from None
        future = asyncio.wrap_future(submitted)
        self.in_flight += 1
        try:
            await asyncio.wait([future])  # After a cancellation, Python 3.14's `shield` would log an error.
            return future.result()
        except asyncio.CancelledError:
            on_cancel()
            if not submitted.cancel():  # It has already started.
                await _wait_until_done(future)
            raise
        finally:
            self.in_flight -= 1

    def schedule_checkpoints(self) -> None:
        """Keep a file that the application shares up to date, until the database closes."""

        def checkpoint() -> None:
            self.schedule_checkpoints()
            if self._inline:
                _call_without_fork(self._checkpointer.update_shared_file)
                return
            with suppress(RuntimeError):  # The interpreter is exiting.
                self._writer.submit(_call_without_fork, self._checkpointer.update_shared_file)

        if not self._in_memory:
            self._checkpoint_timer = asyncio.get_running_loop().call_later(CHECKPOINT_SECONDS, checkpoint)

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        return in_background(partial(self._poll, on_notification))

    async def _poll(self, on_notification: OnNotification, mark_healthy: MarkHealthy) -> None:
        def read_version() -> int:
            with suppress_instrumentation(), self._writer_engine.connect() as connection:
                raw: Any = connection.connection.driver_connection
                return int(raw.execute("PRAGMA data_version").fetchone()[0])

        listener = WakeupListener(on_notification)
        with nullcontext() if self._in_memory else listener.bind(str(self.url.database), self._socket_name):
            last_version = await self._run_in_thread(self._writer, read_version)
            on_notification(None)
            mark_healthy()
            while True:
                await listener.wait(POLL_SECONDS)
                version = await self._run_in_thread(self._writer, read_version)
                if version != last_version:
                    last_version = version
                    on_notification(None)
                    await listener.throttle(POLL_SECONDS)  # A busy process would wake this one with every commit.

    def notify(self, topic: str, count: float) -> None:
        """Signal the workers, at most once per topic and iteration of the event loop."""
        if not self._topics:
            asyncio.get_running_loop().call_soon(self._send_topics)
        self._topics.add(topic)

    def _send_topics(self) -> None:
        while self._topics:
            self._wake_workers(encode_topic(self._topics.pop()))

    async def wipe(self, *, erased: bool) -> str | None:
        """Purge deleted data from the database's files.

        Returns:
            A warning if some of the data may remain. A file that is too large to
            rebuild causes a warning only if the caller `erased` something.
        """
        if self._in_memory:
            return None
        is_rebuilt = await self._write_raw(self._rebuild)
        if not await self._purge_wal():
            return (
                "An open read transaction may be keeping erased data in SQLite's files. The reader is a long query, "
                "a backup, or a replication tool such as Litestream. Wait for it to finish or stop it, and erase again."
            )
        if erased and not is_rebuilt:
            return (
                "The database file is too large to rebuild now and may still contain fragments of erased data. "
                "Stop the workers and run VACUUM."
            )
        return None

    def _rebuild(self, connection: sqlite3.Connection) -> bool:
        """Rebuild the file, or return `False` if it is too large.

        Despite `secure_delete`, a row that has moved may leave a copy in its old page.
        """
        if os.path.getsize(str(self.url.database)) > MAX_REBUILD_BYTES:
            return False
        connection.execute("COMMIT")  # VACUUM does not work inside a transaction.
        connection.execute("VACUUM")
        return True

    async def _purge_wal(self) -> bool:
        """Remove the log's current contents, or return `False` if a reader prevents it."""
        purge = WalPurge(str(self.url.database), self._lock_timeout)
        deadline = time.monotonic() + PURGE_TIMEOUT_SECONDS
        while not await self._write_raw(purge.try_purge):
            if time.monotonic() >= deadline:
                return False
            await self._write_raw(purge.prompt_restart)
            await asyncio.sleep(PURGE_RETRY_SECONDS)
        return True

    async def _write_raw(self, work: Callable[[Any], T]) -> T:
        return await self.write(lambda connection: work(connection.connection.driver_connection))

    async def close(self) -> None:
        _open_databases.discard(self)
        if self._checkpoint_timer is not None:
            self._checkpoint_timer.cancel()
        with ThreadPoolExecutor(1) as closer:
            try:
                await self._run_in_thread(closer, self._shut_down)
            except StoreUnavailable:  # In an `atexit` function, executors accept no more work.
                _call_without_fork(self._shut_down)
        if self._async_engine is not None:
            await self._async_engine.dispose()

    def _shut_down(self) -> None:
        for executor in (self._writer, self._readers):
            executor.shutdown()
        self._checkpointer.close()
        # Dispose of the engines last, or queued work would open a new connection.
        for engine in (self._writer_engine, self._reader_engine):
            engine.dispose()


async def _wait_until_done(future: asyncio.Future[Any]) -> None:
    """Wait for a transaction whose caller was canceled.

    Its thread cannot be interrupted, and its connection must stay open until it
    finishes.
    """
    # Without the shield, a canceled AnyIO scope would cancel every await in this loop.
    with CancelScope(shield=True):
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
    if not future.cancelled():
        future.exception()


class _CompiledStatements(dict[Any, Any]):
    """A cache for SQLAlchemy's `compiled_cache` option, which is emptied when it is full."""

    def __setitem__(self, key: Any, value: Any) -> None:
        if len(self) >= MAX_COMPILED_STATEMENTS:
            self.clear()
        super().__setitem__(key, value)


_compiled_statements = _CompiledStatements()


@cache
def _get_dialect() -> Dialect:
    """Return a dialect that a first connection has initialized."""
    with suppress_instrumentation(), create_engine("sqlite://", poolclass=NullPool).connect() as connection:
        return connection.dialect


def _create_engine(url: URL, lock_timeout: float, *, writer: bool = True, durable: bool = True) -> Engine:
    """Create an engine that shares its compiled statements, because a test suite opens a store per test.

    SQLAlchemy caches statements per dialect object, and `create_engine` always creates a new one.
    """
    path = url.database or ":memory:"

    def connect() -> Any:
        if not is_in_memory(url):
            _create_file(path)
        return sqlite3.connect(path, check_same_thread=False, timeout=lock_timeout)

    dialect = _call_without_fork(_get_dialect)
    pool: Pool
    if writer:
        pool = StaticPool(connect, dialect=dialect)
    else:
        pool = QueuePool(connect, pool_size=2, max_overflow=0, dialect=dialect)
    options = {"compiled_cache": _compiled_statements}
    engine = Engine(pool, dialect, url.set(drivername="sqlite+pysqlite"), execution_options=options)
    add_functions: Any = dialect.on_connect()

    def on_connect(connection: sqlite3.Connection, record: Any) -> None:
        record.info[STORE_CONNECTION] = True  # An inline store executes in the context of a handler.
        add_functions(connection)
        # Disable the driver's implicit transactions, because `on_begin` chooses when
        # and how to begin.
        connection.isolation_level = None
        connection.text_factory = _decode_text
        connection.row_factory = _decode_row
        # SQLite does not wait for this lock, so the switch can fail immediately when several
        # processes open a new file concurrently.
        retry_while_locked(lambda: connection.execute("PRAGMA journal_mode=WAL"), time.monotonic() + lock_timeout)
        # Set `secure_delete` explicitly, because its default depends on how SQLite was
        # built.
        pragmas = (f"synchronous={'FULL' if durable else 'OFF'}", "temp_store=MEMORY", "secure_delete=ON")
        for pragma in (*pragmas, *checkpoints.PRAGMAS):
            connection.execute(f"PRAGMA {pragma}")
        if writer and not is_in_memory(url):
            record.info["file"] = _file_identity(url)

    def on_begin(connection: Connection) -> None:
        if writer and not is_in_memory(url):
            raw: Any = connection.connection.driver_connection
            if _file_identity(url) != connection.info["file"]:
                raise StoreUnavailable(
                    f"{url.database} was deleted or replaced while this process had it open, so further writes "
                    "would be lost. Restart the process."
                )
            begin_write(raw, str(url.database), lock_timeout)
        else:
            connection.exec_driver_sql("BEGIN")

    event.listen(engine, "connect", on_connect)
    event.listen(engine, "begin", on_begin)
    return engine


_decode_text: Any = partial(str, encoding="utf-8", errors="backslashreplace")
r"""Decode text, escaping invalid UTF-8 bytes as in `\xff`.

One invalid byte therefore cannot make a whole result unreadable. The escape is invalid
in JSON, so the affected row is treated as corrupt.
"""


_COLUMNS = [column for table in metadata.tables.values() for column in table.columns]
_BINARY_SIZES = {column.type.size for column in _COLUMNS if isinstance(column.type, HexBytes)}
_NEVER_BINARY = {column.name for column in _COLUMNS} - {
    column.name for column in _COLUMNS if isinstance(column.type, HexBytes)
}


def _decode_row(cursor: sqlite3.Cursor, row: tuple[Any, ...]) -> tuple[Any, ...]:
    """Decode the blobs in columns that are not binary, which SQLite accepts.

    An expression does not have the name of its column, so the size is checked too.
    """
    for index, value in enumerate(row):
        if type(value) is bytes and (len(value) not in _BINARY_SIZES or cursor.description[index][0] in _NEVER_BINARY):
            row = (*row[:index], _decode_text(value), *row[index + 1 :])
    return row


def _create_file(path: str) -> None:
    """Create the file if it is missing, with access for the current user only.

    SQLite would make it world-readable. SQLite's auxiliary files inherit this file's
    mode.

    Raises:
        StoreUnavailable: The directory is not writable.
    """
    # Never open an existing file here. Closing it would drop the locks that SQLite holds
    # on it in this process.
    real_path = os.path.realpath(path)
    try:
        with _creation_lock:
            os.close(os.open(real_path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
    except OSError as error:
        # SQLite reports the other errors itself.
        if error.errno in (errno.EACCES, errno.EROFS) and not os.path.exists(real_path):
            raise StoreUnavailable(
                f"The store at {path} cannot be created, because its directory is not writable. "
                "Set ACTORJOBS_STORE_URL or Runtime(store=...) to your database, or to a file in a writable directory."
            ) from None


_creation_lock = threading.Lock()
"""A lock that keeps other threads from connecting until the new file is closed."""


def _file_identity(url: URL) -> tuple[int, int] | None:
    """Return the file's device and inode, or `None` if it does not exist."""
    try:
        stat = os.stat(str(url.database))
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def _resolve_url(url: URL) -> URL:
    """Validate a URL and make its path absolute, because the working directory may change."""
    if url.host or url.password:
        raise InvalidOption(
            "A SQLite URL cannot have a host or password. Expected sqlite:///relative.db or sqlite:////absolute.db."
        )
    if url.query:
        raise InvalidOption(f"A SQLite URL takes no options, got: {', '.join(url.query)}.")
    if is_in_memory(url):
        return url
    path = Path(os.path.abspath(str(url.database)))
    if path.is_dir():
        raise InvalidOption(f"{path} is a directory. Specify a file, such as sqlite:///{path}/actorjobs.db.")
    if not path.parent.is_dir():
        raise InvalidOption(f"The directory {path.parent} does not exist. Create it, or choose another file.")
    if path.resolve() in _open_in_parent:
        raise InvalidOption(
            f"This process was forked while its parent had {path} open, which SQLite does not support. "
            "Open the runtime after the fork (for Gunicorn, omit --preload), or use the 'spawn' start method "
            "of multiprocessing."
        )
    kind = file_system(path.parent)
    if kind in NETWORK_FILE_SYSTEMS:
        raise InvalidOption(
            f"{path} is on a network file system ({kind}), where SQLite can lose data. Use a local disk."
        )
    return url.set(database=str(path))
