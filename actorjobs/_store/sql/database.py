"""A database as the store needs it: transactions as functions, run where they do not block the loop.

Every transaction is a plain function over a synchronous SQLAlchemy `Connection`, so that it is written once: a server's
database runs it on a pooled connection, SQLite in the one thread that owns the writing connection of the file.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypeVar

from sqlalchemy import Connection
from sqlalchemy.engine import URL
from sqlalchemy.exc import DBAPIError

from actorjobs._store.sql.error_codes import ErrorCodes
from actorjobs._tasks import Background
from actorjobs.errors import StorePermissionDenied, StoreUnavailable, ValueRejected

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

OnError = Callable[[], str | None]
"""Says what is wrong, in a line; None when nothing is."""
Works = Callable[[], None]
OnNotification = Callable[[str | None], None]
"""Gets the text of a notification: a topic, and perhaps the ids of the workers that it is for, with spaces between.
None if anything may have happened."""

Only: TypeAlias = Literal["text", "one statement", "one write"]
"""What a transaction is made of, where a database is faster if it knows: nothing but `text()`; a single statement;
or one statement that writes, beside reads that lock nothing."""

TIMEOUT_SECONDS = 10.0


class FileLocked(StoreUnavailable):
    """Another process has been writing to a SQLite file for too long."""


class LockTimeout(StoreUnavailable):
    """Another transaction has held a key or a row for longer than we wait."""


class RowLocked(Exception):
    """The answer for a write whose run another transaction has locked. Nothing was written: try again."""


class RestartTransaction(Exception):
    """Roll back and run the transaction again."""


class TransactionLimiter:
    """Transactions of which only some run at once. The others wait for their turn. They fail if the database has
    answered none for `TIMEOUT_SECONDS`."""

    def __init__(self, database: Database, most: int) -> None:
        self._database = database
        self._turns = asyncio.Semaphore(most)
        self._answered_at = time.monotonic()
        self._failure = ""

    async def write(self, work: Callable[[Connection], T]) -> T:
        return await self._in_turn(self._database.write, work)

    async def read(self, work: Callable[[Connection], T]) -> T:
        return await self._in_turn(self._database.read, work)

    async def _in_turn(self, transact: Callable[..., Awaitable[T]], work: Callable[[Connection], T]) -> T:
        asked_at = time.monotonic()
        async with self._turns:
            if time.monotonic() - max(asked_at, self._answered_at) > TIMEOUT_SECONDS:
                raise StoreUnavailable(self._failure or f"the store has answered nothing for {TIMEOUT_SECONDS:g} s")
            try:
                answer = await transact(work, throttled=True)
            except StoreUnavailable as error:
                self._failure = str(error)
                raise
            self._answered_at = time.monotonic()
            return answer


class ErrorSource(Protocol):
    """The part of a database that error messages are built from."""

    url: URL
    errors: ErrorCodes

    @property
    def redacted_url(self) -> str:
        """The URL without its password."""
        ...


class Database(ErrorSource, Protocol):
    """A database, its transactions, and what it says about itself."""

    in_flight: int
    """The transactions that are under way."""
    has_autocommit: bool
    """Whether a server commits "one write" by itself. Then no lock is held while the event loop is blocked."""

    async def write(self, work: Callable[[Connection], T], *, only: Only | None = None, throttled: bool = False) -> T:
        """Run `work` in a transaction and commit. Deadlocks are retried.

        With `only`, `work` may execute nothing else, and it gets the rows of a text statement as a list. Transactions
        take turns on a few connections, except those that have waited for a turn elsewhere (`throttled`).

        `ValueRejected` when the database cannot keep a value, `StorePermissionDenied` when its user lacks a right,
        `StoreUnavailable` for every other error: it may work the next time.
        """
        ...

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        """The same without a commit."""
        ...

    @property
    def engine(self) -> AsyncEngine:
        """See `Store.engine`."""
        ...

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        """See `Store.listen`."""
        ...

    def notify(self, topic: str, count: float) -> None:
        """See `Store.notify`."""
        ...

    async def close_idle(self) -> None:
        """Close the connections that were not needed lately."""
        ...

    async def wipe(self, *, erased: bool) -> str | None:
        """Purge deleted data from disk, unless the database does so by itself.

        Returns a warning if some of the data may remain.
        """
        ...

    def has_rolled_back(self, error: DBAPIError) -> bool:
        """Whether this error of a statement has ended the whole transaction around it."""
        ...

    def is_data_error(self, error: DBAPIError) -> bool:
        """Whether a value is to blame, so that it would come again."""
        ...

    async def close(self) -> None: ...


@asynccontextmanager
async def in_background(work: Callable[[Works], Coroutine[Any, Any, None]]) -> AsyncGenerator[OnError]:
    """Do the work in a task during the block. It gets a function, which it calls after each success. The block gets a
    function that says why the work fails at present."""
    background = Background(name="actorjobs-watch", work=lambda: work(background.mark_healthy))
    background.start()
    try:
        yield lambda: background.last_error
    finally:
        await background.stop()


def redact_url(url: URL, file: str | None = None) -> str:
    """Render a URL without its password, and with the absolute path of its `file`."""
    if file is not None:
        url = url.set(database=str(Path(file).absolute()))
    return url.render_as_string(hide_password=True)


def permission_denied(error: DBAPIError, database: ErrorSource) -> StorePermissionDenied:
    """`StorePermissionDenied` with the words of the database, without data of users."""
    words = str(error.orig).strip().splitlines()[0].split(": ", 1)[-1][:300] if error.orig is not None else ""
    return StorePermissionDenied(
        f"the user of {database.redacted_url} may not do this ({words}): use one that may, or grant it the right"
    )


def value_rejected(error: Exception) -> ValueRejected:
    """`ValueRejected` with the kind of error alone: the database's own words may repeat the value."""
    cause = error.orig if isinstance(error, DBAPIError) else error
    return ValueRejected(f"the store cannot keep a value of this run: {type(cause).__name__}")


def unavailable(
    error: BaseException, database: ErrorSource, kind: type[StoreUnavailable] = StoreUnavailable
) -> StoreUnavailable:
    """`StoreUnavailable` with the cause in one line and no secret."""
    cause: Any = error.orig if isinstance(error, DBAPIError) and error.orig is not None else error
    lines = str(cause).strip().splitlines()
    text = lines[0] if lines else ""
    if database.url.password:
        text = text.replace(str(database.url.password), "***")
    why = f"{type(cause).__name__}: {text[:300]}" if text else type(cause).__name__
    answer = database.errors.explain(error)
    return kind(
        f"the store at {database.redacted_url} " + (f"{answer} ({why})" if answer else f"does not answer: {why}")
    )
