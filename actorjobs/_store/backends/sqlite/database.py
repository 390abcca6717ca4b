"""SQLite: one thread owns the writing connection, so that a whole transaction costs one hop off the loop.

WAL with `synchronous=FULL`: a commit that was answered survives a power cut. Another process is noticed through
`PRAGMA data_version`, which costs microseconds and changes with every commit of another process.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from anyio import CancelScope
from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import URL
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError, SQLAlchemyError
from sqlalchemy.pool import StaticPool

from actorjobs._store.backends.sqlite.errors import ERRORS
from actorjobs._store.backends.sqlite.urls import database_path, is_in_memory
from actorjobs._store.sql.database import (
    FileLocked,
    OnError,
    Only,
    OnNotification,
    Works,
    in_background,
    redact_url,
    unavailable,
    value_rejected,
)
from actorjobs._support.greenlets import is_gevent_patched
from actorjobs.errors import InvalidOption, StoreUnavailable
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

LOCK_TIMEOUT_SECONDS = 4.0
"""Short enough that a heartbeat fails before its lease is too old: see `CANCEL_AFTER_SECONDS`."""
POLL_SECONDS = 0.025
LOCK_PAUSE_SECONDS = 0.001
MOST_REBUILT_BYTES = 64 << 20
"""Writers wait while the file is rebuilt, which has to take less than `LOCK_TIMEOUT_SECONDS`."""
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "fuse.sshfs", "afs", "ceph", "glusterfs"}
)


_open = WeakSet["SqliteDatabase"]()
_open_in_parent = set[Path]()
"""Files that the parent had open when this process was forked. SQLite believes that their locks are held here, too."""


_idle = threading.Condition()
_at_work = 0
"""Threads that SQLite is at work in."""
FORK_WAITS_SECONDS = 1.0


def _between_forks(call: Callable[[], T]) -> T:
    """Call SQLite while no process is forked. The child would inherit the locks that SQLite holds in memory, and wait
    for them for ever."""
    global _at_work
    with _idle:
        _at_work += 1
    try:
        return call()
    finally:
        with _idle:
            _at_work -= 1
            _idle.notify_all()


def _before_fork() -> None:
    _idle.acquire()
    _idle.wait_for(lambda: _at_work == 0, FORK_WAITS_SECONDS)


def _begin_in_child() -> None:
    global _idle, _at_work
    _idle, _at_work = threading.Condition(), 0
    _open_in_parent.update(Path(str(database.url.database)).resolve() for database in _open)


os.register_at_fork(before=_before_fork, after_in_parent=lambda: _idle.release(), after_in_child=_begin_in_child)


class SqliteDatabase:
    """A database file (or memory, for tests) and the threads that work on it."""

    errors = ERRORS

    def __init__(
        self, url: URL, *, inline: bool = False, lock_timeout: float = LOCK_TIMEOUT_SECONDS, is_durable: bool = True
    ) -> None:
        """Without `is_durable` a commit does not wait for the disk: for tests with a virtual clock."""
        self.url = _checked(url)
        self.in_flight = 0
        self.has_autocommit = False
        self._in_memory = is_in_memory(self.url)
        self._lock_timeout = lock_timeout
        self._writer_engine = _engine(self.url, lock_timeout, is_durable=is_durable)
        # Under gevent the executors' threads would be greenlets, which add no concurrency and cannot be joined at exit.
        self._inline = inline or self._in_memory or is_gevent_patched()
        self._writer = ThreadPoolExecutor(1, "actorjobs-writer")
        self._readers = self._writer if self._in_memory else ThreadPoolExecutor(2, "actorjobs-reader")
        self._reader_engine = (
            self._writer_engine if self._in_memory else _engine(self.url, lock_timeout, is_writer=False)
        )
        self._async_engine: AsyncEngine | None = None
        if not self._in_memory:
            _open.add(self)

    @property
    def redacted_url(self) -> str:
        return redact_url(self.url, database_path(self.url))

    @property
    def engine(self) -> AsyncEngine:
        if self._in_memory:
            raise InvalidOption("a store in memory has one connection, its own: use a file to look at it from outside")
        if self._async_engine is None:
            from sqlalchemy.ext.asyncio import create_async_engine

            self._async_engine = create_async_engine(self.url.set(drivername="sqlite+aiosqlite"))
        return self._async_engine

    async def write(self, work: Callable[[Connection], T], *, only: Only | None = None, throttled: bool = False) -> T:
        return await self._in_thread(self._writer, partial(self._transact, self._writer_engine, work))

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        return await self._in_thread(self._readers, partial(self._transact, self._reader_engine, work))

    def _transact(self, engine: Engine, work: Callable[[Connection], T]) -> T:
        try:
            with suppress_instrumentation(), engine.begin() as connection:
                return work(connection)
        except (IntegrityError, DataError, sqlite3.IntegrityError, sqlite3.DataError) as error:
            raise value_rejected(error) from error
        except (SQLAlchemyError, sqlite3.Error, OSError) as error:
            cause = error.orig if isinstance(error, DBAPIError) else error
            if "locked" in str(cause) or "busy" in str(cause):
                raise FileLocked(
                    f"another writer has held {self.redacted_url} for {self._lock_timeout:g} s: a process that was "
                    "stopped while it wrote, or a transaction of your own around this dispatch (then pass it as tx=)"
                ) from None
            raise unavailable(error, self) from error

    async def _in_thread(self, executor: ThreadPoolExecutor, call: Callable[[], T]) -> T:
        if self._inline:
            return _between_forks(call)
        try:
            work = asyncio.get_running_loop().run_in_executor(executor, _between_forks, call)
        except RuntimeError:
            raise StoreUnavailable(f"the store at {self.redacted_url} is closed") from None
        self.in_flight += 1
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            await _end_of(work)
            raise
        finally:
            self.in_flight -= 1

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        return in_background(partial(self._poll, on_notification))

    async def _poll(self, on_notification: OnNotification, works: Works) -> None:
        def version() -> int:
            with suppress_instrumentation(), self._writer_engine.connect() as connection:
                raw: Any = connection.connection.driver_connection
                return int(raw.execute("PRAGMA data_version").fetchone()[0])

        seen: int | None = None
        while True:
            found = await self._in_thread(self._writer, version)
            if found != seen:
                on_notification(None)
            if seen is None:
                works()
            seen = found
            await asyncio.sleep(POLL_SECONDS)

    def notify(self, topic: str, count: float) -> None:
        """Other processes poll the version of the file."""

    async def wipe(self, *, erased: bool) -> str | None:
        """Remove from the files what was deleted. Returns why some of it may be left; None if nothing is. That
        a file is too large is said only if the caller `erased` something."""

        def work(connection: Connection) -> str | None:
            raw: Any = connection.connection.driver_connection
            raw.execute("COMMIT")  # neither statement works in a transaction
            # In spite of `secure_delete`, a row that has moved to another page may leave a copy in the old one.
            is_small = os.path.getsize(str(self.url.database)) <= MOST_REBUILT_BYTES
            if is_small:
                raw.execute("VACUUM")
            if raw.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                return "a long transaction keeps erased text in SQLite's write-ahead log: erase again when it has ended"
            if erased and not is_small:
                return "the file is too large to rebuild now, and may keep fragments: stop the workers, and VACUUM it"
            return None

        return None if self._in_memory else await self.write(work)

    async def close_idle(self) -> None: ...

    def has_rolled_back(self, error: DBAPIError) -> bool:
        return False

    def is_data_error(self, error: DBAPIError) -> bool:
        return isinstance(error, IntegrityError | DataError)

    async def close(self) -> None:
        _open.discard(self)
        with ThreadPoolExecutor(1) as closer:
            await self._in_thread(closer, self._end)
        if self._async_engine is not None:
            await self._async_engine.dispose()

    def _end(self) -> None:
        for executor in (self._writer, self._readers):
            executor.shutdown()
        for engine in (self._writer_engine, self._reader_engine):
            engine.dispose()  # not before: work that still waited for a thread would open a new connection


async def _end_of(work: asyncio.Future[Any]) -> None:
    """Wait for a transaction whose caller was canceled: its thread cannot be stopped, and its connection must stay
    open."""
    with CancelScope(shield=True):  # a scope of anyio cancels anew at every await, until it is left
        while not work.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([work])
    if not work.cancelled():
        work.exception()


def _engine(url: URL, lock_timeout: float, *, is_writer: bool = True, is_durable: bool = True) -> Engine:
    pool: dict[str, Any] = {"poolclass": StaticPool} if is_writer else {"pool_size": 2, "max_overflow": 0}
    engine = create_engine(
        url.set(drivername="sqlite+pysqlite"),
        connect_args={"check_same_thread": False, "timeout": lock_timeout},
        **pool,
    )

    def on_connect(connection: sqlite3.Connection, record: Any) -> None:
        # The driver must not begin transactions by itself: `on_begin` says when, and which kind.
        connection.isolation_level = None
        connection.text_factory = _text
        connection.row_factory = _row
        _use_wal(connection, lock_timeout)
        # Whether deleted text is overwritten by default depends on how SQLite was built.
        for pragma in (f"synchronous={'FULL' if is_durable else 'OFF'}", "temp_store=MEMORY", "secure_delete=ON"):
            connection.execute(f"PRAGMA {pragma}")
        if is_writer and not is_in_memory(url):
            record.info["file"] = _identity(url)

    def on_begin(connection: Connection) -> None:
        if is_writer and not is_in_memory(url):
            raw: Any = connection.connection.driver_connection
            if _identity(url) != connection.info["file"]:
                raise StoreUnavailable(
                    f"{url.database} was deleted or replaced while this process had it open: what is written now would "
                    "be lost. Start the process again"
                )
            _begin_in_turn(raw, str(url.database), lock_timeout)
        else:
            connection.exec_driver_sql("BEGIN")

    if not is_in_memory(url):
        event.listen(engine, "do_connect", lambda *_: _create(str(url.database)))
    event.listen(engine, "connect", on_connect)
    event.listen(engine, "begin", on_begin)
    return engine


_text: Any = partial(str, encoding="utf-8", errors="backslashreplace")
"""Reads text. A byte that is not UTF-8 is shown as in `\\xff`, and keeps no other row from being read. In JSON that is
an error, so that the row counts as damaged."""


def _row(_cursor: object, row: tuple[Any, ...]) -> tuple[Any, ...]:
    """The row, with text in the place of binary values: no column is for these, but SQLite would keep them."""
    if bytes not in map(type, row):
        return row
    return tuple(_text(value) if isinstance(value, bytes) else value for value in row)


def _create(path: str) -> None:
    """Create the file, if there is none, for this user only. SQLite would let everybody read it. Its other files get
    the mode of this one."""
    # An open file must not be closed here: this process would lose the locks that SQLite has on it.
    with _creating, suppress(OSError):  # SQLite itself says why a file cannot be opened
        os.close(os.open(os.path.realpath(path), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))


_creating = threading.Lock()
"""Whoever connects meanwhile waits until the new file is closed."""


def _identity(url: URL) -> tuple[int, int] | None:
    """The device and inode of the file; None if there is none."""
    try:
        found = os.stat(str(url.database))
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _begin_in_turn(connection: sqlite3.Connection, database: str, timeout: float) -> None:
    """Begin a transaction that writes. `sqlite3.OperationalError` if others did not let us for `timeout` seconds.

    SQLite lets whoever asks at the right moment write: beside a process that writes all the time, another may wait for
    many seconds. So only one process at a time asks SQLite, the one that has locked the file `-turn`. The last
    writer has to queue behind it.
    """
    try:
        import fcntl
    except ImportError:  # Windows, where only clients run: they do not write all the time
        connection.execute("BEGIN IMMEDIATE")
        return
    deadline = time.monotonic() + timeout
    file = _open_turn(database)
    try:
        _until_free(lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB), deadline)
        connection.execute("PRAGMA busy_timeout=0")  # SQLite itself would sleep for up to 100 ms at a time
        _until_free(lambda: connection.execute("BEGIN IMMEDIATE"), deadline)
    finally:
        connection.execute(f"PRAGMA busy_timeout={timeout * 1000:.0f}")
        fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if this process was forked meanwhile
        os.close(file)


def _open_turn(database: str) -> int:
    """The descriptor of the file beside the database. It can be locked by those who may read the database."""
    with suppress(FileNotFoundError):
        return os.open(f"{database}-turn", os.O_RDONLY)
    found = os.stat(database)
    file = os.open(f"{database}-turn", os.O_RDONLY | os.O_CREAT, found.st_mode & 0o666)
    if os.geteuid() == 0:  # as SQLite does with its own files: the owner must get in, too
        os.fchown(file, found.st_uid, found.st_gid)
    return file


def _use_wal(connection: sqlite3.Connection, lock_timeout: float) -> None:
    """Switch the file to WAL, if it is not. When several processes open a new file at the same moment, this may fail at
    once: SQLite does not wait for this lock."""
    _until_free(lambda: connection.execute("PRAGMA journal_mode=WAL"), time.monotonic() + lock_timeout)


def _until_free(call: Callable[[], object], deadline: float) -> None:
    """Call again and again until nobody else has the lock."""
    while True:
        try:
            call()
            return
        except (BlockingIOError, sqlite3.OperationalError) as error:
            if isinstance(error, sqlite3.OperationalError) and "locked" not in str(error):
                raise
            if time.monotonic() >= deadline:
                raise sqlite3.OperationalError("database is locked") from None
        time.sleep(LOCK_PAUSE_SECONDS)


def _checked(url: URL) -> URL:
    if sys.platform == "win32":
        raise InvalidOption("a SQLite store needs file locks that Windows does not have: use another database")
    if url.host or url.password:
        raise InvalidOption("a SQLite store is a file: sqlite:///relative.db or sqlite:////absolute.db")
    if url.query:
        raise InvalidOption(f"a SQLite store takes no options in its address: {', '.join(url.query)}")
    if is_in_memory(url):
        return url
    path = Path(str(url.database))
    if path.is_dir():
        raise InvalidOption(f"{path} is a folder: name a file, like sqlite:///{path}/actorjobs.db")
    if not path.absolute().parent.is_dir():
        raise InvalidOption(f"the folder {path.absolute().parent} does not exist: create it, or name another file")
    if path.resolve() in _open_in_parent:
        raise InvalidOption(
            f"this process was forked while its parent had {path} open, and SQLite cannot share it then: open the "
            "runtime after the fork (gunicorn: without --preload), or start the process with multiprocessing's 'spawn'"
        )
    kind = file_system(path.absolute().parent)
    if kind in NETWORK_FILE_SYSTEMS:
        raise InvalidOption(f"{path} lies on a network file system ({kind}), where SQLite loses data: use a local disk")
    return url


def file_system(folder: Path) -> str | None:
    """The type of the file system that holds `folder`; None where the system does not tell."""
    try:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    real = folder.resolve()
    best, kind = Path(), None
    for line in mounts.splitlines():
        _, point, found, *_ = line.split(" ")
        mount = Path(point.replace("\\040", " "))
        if real.is_relative_to(mount) and len(mount.parts) >= len(best.parts):
            best, kind = mount, found
    return kind
