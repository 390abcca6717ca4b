"""The interface for running transactions without blocking the event loop.

A transaction is a plain function of a synchronous SQLAlchemy `Connection`, so the same
code works on every database. Database servers run it on a pooled connection. SQLite
runs it in the thread that owns the file's write connection. The most frequent transactions
take a narrower type from `schema/connections.py` instead.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar
from urllib.parse import unquote

from sqlalchemy import Connection
from sqlalchemy.engine import URL
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError

from actorjobs._store.schema.connections import LookupConnection, TextConnection
from actorjobs._store.sql.error_codes import ErrorCodes
from actorjobs._tasks import Background
from actorjobs.errors import StorePermissionDenied, StoreUnavailable, TransactionRolledBack, ValueRejected

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

OnError = Callable[[], str | None]
"""A function that returns the current error in one line, or `None` if healthy."""
MarkHealthy = Callable[[], None]
OnNotification = Callable[[str | None], None]
"""A callback that receives the text of a notification.

The text is a topic, optionally followed by the IDs of the addressed workers, separated
by spaces. `None` means that anything may have changed.
"""

Atomic: TypeAlias = Callable[[], AbstractContextManager[Any]]
"""A function that opens a transaction, or a savepoint if a transaction is already open."""

TIMEOUT_SECONDS = 10.0
STALL_SECONDS = 20.0
"""The time that a dispatch or a new connection waits, in which a paused serverless database can resume."""
STALL_CAUSE = "The likely cause is a lock, or a database that is frozen, overloaded, or unreachable."


class WriteKind(Enum):
    """A promise about a transaction's contents, which lets some databases run it faster.

    Only a `GENERAL` transaction or the lookup of a `STATEMENT` may report that an earlier
    write has succeeded, because only these wait for a synchronous standby when they change
    nothing.
    """

    GENERAL = auto()
    """Any statements."""
    ONE_WRITE = auto()
    """One write, plus any number of reads that take no locks."""
    POLLING = auto()
    """A search for work, which usually changes nothing."""
    MIGRATION = auto()
    """A migration, which may build indexes and so has no timeout on the whole transaction."""
    TEXT = auto()
    """See `Database.write_text`."""
    STATEMENT = auto()
    """See `Database.write_statement`."""


SqlAlchemyKind: TypeAlias = Literal[WriteKind.GENERAL, WriteKind.ONE_WRITE, WriteKind.POLLING, WriteKind.MIGRATION]
"""The kinds of transaction that receive a real `Connection` on every database."""


def build_topic(namespace: str, queue: str) -> str:
    return f"{namespace}/{queue}"


class FileLocked(StoreUnavailable):
    """Timed out waiting for another process to finish writing to a SQLite file."""


class LockTimeout(StoreUnavailable):
    """Timed out waiting for another transaction's lock on a key or row."""


class RowLocked(Exception):
    """The result of a write skipped because another transaction locked the run.

    Nothing was written, so the caller should retry.
    """


class RestartTransaction(Exception):
    """A request to roll back and run the transaction again."""


class TransactionLimiter:
    """A limit on the number of concurrent transactions.

    Transactions over the limit wait for a slot. If a transaction has waited for
    `TIMEOUT_SECONDS` and no other transaction has succeeded in that time, it fails
    instead of starting.
    """

    def __init__(self, database: Database, max_concurrency: int) -> None:
        self._database = database
        self._semaphore = asyncio.Semaphore(max_concurrency)
        self._last_success_at = time.monotonic()
        self._last_error = ""

    async def write(self, work: Callable[[Connection], T]) -> T:
        return await self._run_limited(self._database.write, work)

    async def read(self, work: Callable[[Connection], T]) -> T:
        return await self._run_limited(self._database.read, work)

    async def _run_limited(self, transact: Callable[..., Awaitable[T]], work: Callable[[Connection], T]) -> T:
        requested_at = time.monotonic()
        async with self._semaphore:
            if time.monotonic() - max(requested_at, self._last_success_at) > TIMEOUT_SECONDS:
                message = f"The store has not responded for {TIMEOUT_SECONDS:g} s. {STALL_CAUSE}"
                raise StoreUnavailable(self._last_error or message)
            try:
                result = await transact(work, throttled=True)
            except StoreUnavailable as error:
                self._last_error = str(error)
                raise
            self._last_success_at = time.monotonic()
            return result


class Database(ABC):
    """A database that runs transactions and classifies their errors."""

    url: URL
    errors: ErrorCodes
    in_flight = 0
    """The number of transactions in flight."""
    completed_writes = 0
    has_autocommit = False
    """Whether `WriteKind.ONE_WRITE` autocommits, so that a blocked event loop holds no lock."""

    @property
    def redacted_url(self) -> str:
        """The URL without its password."""
        return redact_url(self.url)

    def write(
        self, work: Callable[[Connection], T], *, kind: SqlAlchemyKind = WriteKind.GENERAL, throttled: bool = False
    ) -> Coroutine[Any, Any, T]:
        """Run `work` in a transaction and commit it, retrying on deadlock.

        `work` starts once it has a connection, unless the caller has been canceled by then.

        Args:
            work: The body of the transaction.
            kind: A promise about what `work` executes.
            throttled: Whether the caller already limits concurrency. If not, the
                transaction waits for one of a few shared connections.

        Raises:
            ValueRejected: The database cannot store a value.
            StorePermissionDenied: The database user lacks a privilege.
            StoreUnavailable: Any other database error occurred. A retry may succeed.
        """
        return self._write_and_count(work, kind, throttled=throttled)

    def write_text(self, work: Callable[[TextConnection], T]) -> Coroutine[Any, Any, T]:
        """Run a transaction of `text()` statements, as `write` does."""
        return self._write_and_count(work, WriteKind.TEXT)

    def write_statement(self, work: Callable[[LookupConnection], T]) -> Coroutine[Any, Any, T]:
        """Run a single `text()` statement, which may autocommit, as `write` does.

        If the statement skips rows, lookups of those rows may follow.
        """
        return self._write_and_count(work, WriteKind.STATEMENT)

    async def _write_and_count(self, work: Callable[[Any], T], kind: WriteKind, *, throttled: bool = False) -> T:
        result = await self._run_write(work, kind, throttled=throttled)
        self.completed_writes += 1
        return result

    @abstractmethod
    async def _run_write(self, work: Callable[[Any], T], kind: WriteKind, *, throttled: bool = False) -> T:
        """Implement the three public methods above, which declare the connection for each `kind`.

        Tests replace this method to intercept every write.
        """

    @abstractmethod
    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        """Run read-only `work`, with the same errors as `write`."""

    def read_statement(self, work: Callable[[TextConnection], T]) -> Coroutine[Any, Any, T]:
        """Run read-only `text()` statements, as `read` does."""
        return self.read(work)

    @property
    @abstractmethod
    def engine(self) -> AsyncEngine:
        """A regular SQLAlchemy engine for the application's own queries."""

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        """Listen for notifications from other processes. See `Store.listen`."""
        return nullcontext(lambda: None)

    def notify(self, topic: str, count: float) -> None:
        """Notify other processes of `count` due runs, as `Store.notify` describes."""
        return

    async def listen_for_results(self, on_signal: Callable[[str], None]) -> bool:
        """Ensure that `on_signal` receives the run IDs of `signal_result`, or return `False`."""
        return False

    async def stop_listening_for_results(self) -> bool:
        """Undo `listen_for_results`, or return `False` if its connection may be in use."""
        return True

    def signal_result(self, run_id: str) -> None:
        """Tell other processes that a run has finished, without blocking or raising."""
        return

    async def close_idle(self) -> None:
        """Close the connections that have not been needed recently."""
        return

    async def wipe(self, *, erased: bool) -> str | None:
        """Purge deleted data from disk, unless the database does so by itself.

        Returns a warning if some of the data may remain.
        """
        return None

    def is_data_error(self, error: DBAPIError) -> bool:
        """Return whether a value caused the error, so that a retry would fail too."""
        return isinstance(error, IntegrityError | DataError)

    async def close(self) -> None:
        return


@asynccontextmanager
async def in_background(work: Callable[[MarkHealthy], Coroutine[Any, Any, None]]) -> AsyncGenerator[OnError]:
    """Run `work` in a background task for the duration of the block.

    `work` receives a function to call after each success. The block receives a function
    that returns the task's current error, if any.
    """
    background = Background(name="actorjobs-listener", work=lambda: work(background.mark_healthy))
    background.start()
    try:
        yield lambda: background.last_error
    finally:
        await background.stop()


def redact_url(url: URL, file: str | None = None) -> str:
    """Render a URL without its password, and with the absolute path of its `file`."""
    if file is not None:
        url = url.set(database=Path(file).absolute().as_posix())
    secrets = {name: "hidden" for name in url.query if "passw" in name.lower()}  # Also `sslpassword` and `passwd`.
    text = url.update_query_dict(secrets).render_as_string(hide_password=True)
    # SQLAlchemy 2.1 percent-encodes the path, which is necessary only if it contains URL syntax.
    return text if file is None or set(str(url.database)) & set("%?@") else unquote(text)


def permission_denied(error: DBAPIError, database: Database) -> StorePermissionDenied:
    """Build a `StorePermissionDenied` from the database's error, without user data."""
    detail = str(error.orig).strip().splitlines()[0].split(": ", 1)[-1][:300] if error.orig is not None else ""
    return StorePermissionDenied(
        f"Permission denied for the user of {database.redacted_url} ({detail}). "
        "Grant the missing privilege, or connect as a user that has it."
    )


def value_rejected(error: Exception) -> ValueRejected:
    """Build a `ValueRejected` that names only the type of the error.

    The database's message is omitted because it may quote the value.
    """
    cause = error.orig if isinstance(error, DBAPIError) else error
    return ValueRejected(f"The store rejected a value of this run ({type(cause).__name__}).")


def aborted_error() -> TransactionRolledBack:
    """Build the error for a commit of the caller's transaction after it was aborted."""
    return TransactionRolledBack(
        "Nothing was committed, because an earlier database error aborted the transaction. Retry the transaction "
        "from the beginning. To continue after such an error, make the call that can fail inside a savepoint."
    )


def unavailable_error(
    error: BaseException, database: Database, kind: type[StoreUnavailable] = StoreUnavailable
) -> StoreUnavailable:
    """Build a `StoreUnavailable` with a one-line cause and the password redacted."""
    cause: Any = error.orig if isinstance(error, DBAPIError) and error.orig is not None else error
    lines = str(cause).strip().splitlines()
    text = lines[0] if lines else ""
    if database.url.password:
        text = text.replace(str(database.url.password), "***")
    detail = f"{type(cause).__name__}: {text[:300]}" if text else type(cause).__name__
    explanation = database.errors.explain(error)
    predicate = f"{explanation} Cause: {detail}" if explanation else f"is unavailable: {detail}"
    return kind(f"The store at {database.redacted_url} {predicate}")
