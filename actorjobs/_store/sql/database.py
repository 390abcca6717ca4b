"""A database as the store needs it: transactions as functions, run where they do not block the loop.

Every transaction is a plain function over a synchronous SQLAlchemy `Connection`, so that it is written once: a server's
database runs it on a pooled connection, SQLite in the one thread that owns the writing connection of the file.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypeVar

from sqlalchemy import Connection
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError

from actorjobs._store.schema.columns import MYSQL
from actorjobs._tasks import Background
from actorjobs.errors import InvalidOption, StoreRefused, StoreUnavailable, ValueRefused

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

Problem = Callable[[], str | None]
"""Says what is wrong, in a line; None when nothing is."""
Works = Callable[[], None]
OnNews = Callable[[str | None], None]
"""Gets the text of a notification: a topic, and perhaps the ids of the workers that it is for, with spaces between.
None if anything may have happened."""

Only: TypeAlias = Literal["text", "one statement", "one write"]
"""What a transaction is made of, where a database is faster if it knows: nothing but `text()`; a single statement;
or one statement that writes, beside reads that lock nothing."""

_SEVERAL_HOSTS = re.compile(r"(?P<before>postgres[^:]*://([^@/]*@)?)(?P<hosts>[^@/?]*,[^@/?]*)(?P<after>.*)", re.DOTALL)
BACKENDS = ("sqlite", "postgresql", *MYSQL)
PATIENCE_SECONDS = 10.0

TRY_AGAIN: frozenset[str | int | None] = frozenset({"40001", "40P01", 1213, 1020})
"""Codes of errors that have ended a whole transaction, which may succeed the next time. PostgreSQL: a deadlock, and
transactions that cannot follow each other. MySQL and MariaDB: a deadlock, and "record has changed since last read",
which MariaDB says instead under `innodb_snapshot_isolation`."""


_ANSWERS: dict[str | int | None, str] = {
    code: words
    for codes, words in (
        (("28P01", 1045, 1698), "refuses the login: check the user and the password in its address"),
        (("28000", 1130), "does not let this user in: check the user in its address, and from where it may connect"),
        (("3D000", 1049), "has no such database: check the name in its address, or create the database"),
        ((1044,), "has no such database, or none for this user: check the name, create it, or grant the user rights"),
        (("53300", 1040, 1203), "takes no more connections"),
        (("55P03", 1205), "is locked by another transaction"),
    )
    for code in codes
}
"""What to say of a server that has answered with such an error."""


def error_code(error: BaseException) -> str | int | None:
    """The SQLSTATE of PostgreSQL, the number of MySQL and MariaDB. The error is SQLAlchemy's or the driver's."""
    cause: Any = error.orig if isinstance(error, DBAPIError) else error
    arguments: tuple[Any, ...] = getattr(cause, "args", ())
    if arguments and isinstance(arguments[0], int):  # first, because MySQL's errors have a SQLSTATE too
        return arguments[0]
    return getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)


class FileLocked(StoreUnavailable):
    """Another process has been writing to a SQLite file for too long."""


class LockHeld(StoreUnavailable):
    """Another transaction has held a key or a row for longer than we wait."""


class RowLocked(Exception):
    """The answer for a write whose run another transaction has locked. Nothing was written: try again."""


class RestartTransaction(Exception):
    """Roll back and run the transaction again."""


class FewAtOnce:
    """Transactions of which only some run at once. The others wait for their turn. They fail if the database has
    answered none for `PATIENCE_SECONDS`."""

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
            if time.monotonic() - max(asked_at, self._answered_at) > PATIENCE_SECONDS:
                raise StoreUnavailable(self._failure or f"the store has answered nothing for {PATIENCE_SECONDS:g} s")
            try:
                answer = await transact(work, has_turn=True)
            except StoreUnavailable as error:
                self._failure = str(error)
                raise
            self._answered_at = time.monotonic()
            return answer


class Database(Protocol):
    """A database, its transactions, and what it says about itself."""

    url: URL
    at_work: int
    """The transactions that are under way."""
    has_autocommit: bool
    """Whether a server commits "one write" by itself. Then no lock is held while the event loop is blocked."""

    async def write(self, work: Callable[[Connection], T], *, only: Only | None = None, has_turn: bool = False) -> T:
        """Run `work` in a transaction and commit. Deadlocks are retried.

        With `only`, `work` may execute nothing else, and it gets the rows of a text statement as a list. Transactions
        take turns on a few connections, except those that have waited for a turn elsewhere (`has_turn`).

        `ValueRefused` when the database cannot keep a value, `StoreRefused` when its user lacks a right,
        `StoreUnavailable` for every other error: it may work the next time.
        """
        ...

    async def read(self, work: Callable[[Connection], T], *, has_turn: bool = False) -> T:
        """The same without a commit."""
        ...

    @property
    def engine(self) -> AsyncEngine:
        """See `Store.engine`."""
        ...

    def listen(self, on_news: OnNews) -> AbstractAsyncContextManager[Problem]:
        """See `Store.listen`."""
        ...

    def notify(self, topic: str, count: float) -> None:
        """See `Store.notify`."""
        ...

    async def close_spare(self) -> None:
        """Close the connections that were not needed lately."""
        ...

    def has_rolled_back(self, error: DBAPIError) -> bool:
        """Whether this error of a statement has ended the whole transaction around it."""
        ...

    def is_about_value(self, error: DBAPIError) -> bool:
        """Whether a value is to blame, so that it would come again."""
        ...

    async def close(self) -> None: ...


def parse_url(url: str) -> URL:
    """The parsed address. `InvalidOption` if it is not a URL; the password is not shown."""
    try:
        parsed = _make_url(url.strip())
    except (ArgumentError, ValueError):
        raise InvalidOption(
            "the store's address is not a URL: write sqlite:///file.db, "
            "postgresql://user:password@host/database or mysql://user:password@host/database"
        ) from None
    if url.partition("?")[0].count("@") > 1:
        # Otherwise a part of the password could be read as the host, and shown.
        raise InvalidOption("the store's address has more than one @: write the one in the password as %40, a / as %2F")
    _check_port(parsed)
    if parsed.get_backend_name() == "postgres":
        parsed = parsed.set(drivername="postgresql")
    if parsed.get_backend_name() not in BACKENDS:
        raise InvalidOption(f"no store speaks {parsed.get_backend_name()!r}: use sqlite:///, postgresql:// or mysql://")
    return parsed


def _make_url(url: str) -> URL:
    """`scheme://user@one:1,two:2/name` is what libpq's users write for several hosts."""
    several = _SEVERAL_HOSTS.fullmatch(url)
    if several is None:
        return make_url(url)
    hosts = several["hosts"].split(",")
    return make_url(several["before"] + several["after"]).update_query_pairs([("host", host) for host in hosts])


def is_in_memory(url: str | URL) -> bool:
    """Whether the address is that of a SQLite database without a file."""
    parsed = parse_url(url) if isinstance(url, str) else url
    return parsed.get_backend_name() == "sqlite" and parsed.database in (None, "", ":memory:")


def file_of(url: URL) -> str | None:
    """The file of a SQLite database; None where there is none."""
    return url.database if url.get_backend_name() == "sqlite" and not is_in_memory(url) else None


@asynccontextmanager
async def in_background(work: Callable[[Works], Coroutine[Any, Any, None]]) -> AsyncGenerator[Problem]:
    """Do the work in a task during the block. It gets a function, which it calls after each success. The block gets a
    function that says why the work fails at present."""
    background = Background(name="actorjobs-watch", work=lambda: work(background.works))
    background.start()
    try:
        yield lambda: background.problem
    finally:
        await background.stop()


def _check_port(url: URL) -> None:
    if url.port is not None and not 0 < url.port < 65536:
        raise InvalidOption(f"the store's port lies between 1 and 65535, not {url.port}")


def masked(url: URL | str) -> str:
    """The address without its password. The path of a file is absolute, so that everybody knows which one it is."""
    parsed = parse_url(url) if isinstance(url, str) else url
    if (file := file_of(parsed)) is not None:
        parsed = parsed.set(database=str(Path(file).absolute()))
    return parsed.render_as_string(hide_password=True)


def refused(error: DBAPIError, url: URL) -> StoreRefused:
    """`StoreRefused` with the words of the database, without data of users."""
    words = str(error.orig).strip().splitlines()[0].split(": ", 1)[-1][:300] if error.orig is not None else ""
    return StoreRefused(f"the user of {masked(url)} may not do this ({words}): use one that may, or grant it the right")


def value_refused(error: Exception) -> ValueRefused:
    """`ValueRefused` with the kind of error alone: the database's own words may repeat the value."""
    cause = error.orig if isinstance(error, DBAPIError) else error
    return ValueRefused(f"the store cannot keep a value of this run: {type(cause).__name__}")


def unavailable(error: BaseException, url: URL, kind: type[StoreUnavailable] = StoreUnavailable) -> StoreUnavailable:
    """`StoreUnavailable` with the cause in one line and no secret."""
    cause: Any = error.orig if isinstance(error, DBAPIError) and error.orig is not None else error
    lines = str(cause).strip().splitlines()
    text = lines[0] if lines else ""
    if url.password:
        text = text.replace(str(url.password), "***")
    why = f"{type(cause).__name__}: {text[:300]}" if text else type(cause).__name__
    answer = _ANSWERS.get(error_code(error))
    return kind(f"the store at {masked(url)} " + (f"{answer} ({why})" if answer else f"does not answer: {why}"))
