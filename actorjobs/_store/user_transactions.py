"""Transactions of the application, in which the store takes part: `tx=`.

SQLAlchemy's ORM is imported with the first of them. It takes several megabytes, and many workers never need it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from actorjobs._model.transaction import Transaction
from actorjobs._store.context import StoreContext
from actorjobs._store.sql.database import unavailable, value_rejected
from actorjobs._store.sql.migrate import read_identity
from actorjobs.errors import InvalidOption, TransactionRolledBack
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection

T = TypeVar("T")

_NOWHERE = object()


class UserTransactions:
    """Does work in a transaction of the caller's. `InvalidOption` if it belongs to another database.
    `TransactionRolledBack` if the database has undone it. Else `ValueRejected` or `StoreUnavailable` for its errors."""

    def __init__(self, core: StoreContext) -> None:
        self._context = core
        self._known = WeakKeyDictionary[Engine, object]()
        """Engines of the application that lead to this store's database, with the schema that was checked last."""

    async def run(self, tx: Transaction, work: Callable[[Connection], T]) -> T:
        """Do it on the event loop."""
        with self._typed_errors():
            connection = await _connection_of(tx)
            self._check_backend(connection)
            if isinstance(connection, Connection):
                return self._take_part(connection, work)
            return await connection.run_sync(lambda inner: self._take_part(inner, work))

    def run_sync(self, tx: Transaction, work: Callable[[Connection], T]) -> T:
        """Do it in the caller's thread, in a synchronous transaction."""
        with self._typed_errors():
            connection = _synchronous(tx)
            if connection is None:
                raise InvalidOption("outside the event loop tx= takes a SQLAlchemy Session or Connection")
            self._check_backend(connection)
            return self._take_part(connection, work)

    @contextmanager
    def _typed_errors(self) -> Generator[None]:
        try:
            yield
        except (DBAPIError, PoolTimeout, OSError) as error:
            if isinstance(error, DBAPIError) and self._context.database.is_data_error(error):
                raise value_rejected(error) from error
            raise unavailable(error, self._context.database) from error

    def _take_part(self, connection: Connection, work: Callable[[Connection], T]) -> T:
        """The caller's own limits for locks stay as they are."""
        if not connection.in_transaction():
            connection.begin()  # SQLAlchemy would, but our statements on SQLite go to the driver
        of_driver: type[Exception] = connection.dialect.loaded_dbapi.Error
        try:
            with (
                suppress_instrumentation(),
                _own_names(connection),
                self._context.dialect.in_user_transaction(connection) as place,
            ):
                self._check_database(connection, place)
                self._context.dialect.ensure_transaction(connection)
                return work(connection)
        except of_driver as error:
            raise DBAPIError.instance(None, None, error, of_driver) from error
        except DBAPIError as error:
            if not self._context.database.has_rolled_back(error):
                raise
            connection.invalidate()  # else a commit would succeed and keep nothing
            raise TransactionRolledBack(
                "the database has rolled back your whole transaction: another one was in its way, so begin it again"
            ) from error

    def _check_backend(self, connection: Connection | AsyncConnection) -> None:
        backend = connection.engine.url.get_backend_name()
        if backend not in self._context.backend.schemes:
            raise InvalidOption(
                f"tx= is a transaction on {backend}, the runs are in {self._context.database.redacted_url}"
            )

    def _check_database(self, connection: Connection, place: object) -> None:
        if self._known.get(connection.engine, _NOWHERE) == place:
            return
        if read_identity(connection, place if isinstance(place, str) else None) != self._context.identity:
            other = self._context.backend.redact_url(connection.engine.url)
            raise InvalidOption(
                f"tx= is a transaction on another database or schema ({other}) than the one of "
                f"the runs ({self._context.database.redacted_url})"
            )
        self._known[connection.engine] = place


@contextmanager
def _own_names(connection: Connection) -> Generator[None]:
    """The application may map its tables to the schema of a tenant. Ours are not among them."""
    schemas = connection.get_execution_options().get("schema_translate_map")
    connection.execution_options(schema_translate_map=None)
    try:
        yield
    finally:
        connection.execution_options(schema_translate_map=schemas)


def _synchronous(tx: Transaction) -> Connection | None:
    """The connection of a Session, or the Connection itself. None for any other object."""
    from sqlalchemy.orm import Session

    connection = tx.connection() if isinstance(tx, Session) else tx
    return connection if isinstance(connection, Connection) else None


async def _connection_of(tx: Transaction) -> Connection | AsyncConnection:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

    connection = await tx.connection() if isinstance(tx, AsyncSession) else _synchronous(tx) or tx
    if isinstance(connection, AsyncConnection | Connection):
        return connection
    raise InvalidOption("tx= takes a SQLAlchemy Session, AsyncSession, Connection or AsyncConnection")
