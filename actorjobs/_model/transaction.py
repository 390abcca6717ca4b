"""The values that `tx=` accepts.

They are recognized by their attributes, so that no driver or ORM has to be imported.
"""

from __future__ import annotations

from inspect import iscoroutinefunction
from typing import Any, Final, Literal, Protocol, TypeAlias

from actorjobs._compat.asyncio import find_running_loop
from actorjobs.errors import InvalidOption, describe


class _SessionOrConnection(Protocol):
    def in_transaction(self) -> bool: ...


class _ScopedSession(Protocol):
    def __call__(self) -> _SessionOrConnection: ...

    def remove(self) -> object: ...


class _AsyncpgConnection(Protocol):
    def is_in_transaction(self) -> bool: ...


class _PsycopgConnection(Protocol):
    @property
    def pgconn(self) -> object: ...

    @property
    def autocommit(self) -> bool: ...


Transaction: TypeAlias = _SessionOrConnection | _ScopedSession | _AsyncpgConnection | _PsycopgConnection
"""A database transaction that can be passed as `tx=`.

This is a SQLAlchemy session, scoped session, or connection, or an asyncpg or psycopg 3
connection. Each can be synchronous or asynchronous.
"""

Driver: TypeAlias = Literal["asyncpg", "psycopg", "psycopg_async"]
SYNC_DRIVER: Final = "psycopg"

STORE_CONNECTION = "actorjobs_store"
"""The key in SQLAlchemy's `Connection.info` that marks the store's own connections."""

_IDLE = 0
"""The status of a connection without a transaction in libpq (`PQTRANS_IDLE`)."""


def get_driver(tx: Any) -> Driver | None:
    """Return SQLAlchemy's name for the driver of a raw connection, or else `None`."""
    if hasattr(tx, "in_transaction"):
        return None
    if hasattr(tx, "is_in_transaction"):
        return "asyncpg"
    if hasattr(tx, "pgconn") and hasattr(tx, "autocommit"):
        return "psycopg_async" if iscoroutinefunction(tx.commit) else "psycopg"
    return None


def check_transaction(value: Any, name: str = "tx") -> Transaction:
    """Check the type of a transaction, which may be used later or in another scope.

    Raises:
        InvalidOption: The value is not a `Transaction`.
    """
    if not (callable(getattr(value, "in_transaction", None)) or _is_scoped(value) or get_driver(value)):
        raise InvalidOption(
            f"{name} must be a SQLAlchemy Session or Connection (sync, async, or scoped), or an asyncpg or psycopg 3 "
            f"connection, got {describe(value)}."
        )
    tx: Transaction = value
    return tx


def resolve_transaction(value: Any) -> Transaction:
    """Return the session or connection to use now for a `tx=` argument.

    Call this before leaving the caller's thread or task, which identifies the session
    of a scoped session.

    Raises:
        InvalidOption: The value is not a `Transaction`, or nothing would commit or roll
            back the work together with the caller's.
    """
    check_transaction(value)
    driver = get_driver(value)
    if driver is not None:
        _check_driver_connection(value, driver)
    elif _is_scoped(value):
        # Under `run_sync`, this would create a session for the loop's thread, which is never committed.
        if find_running_loop() and not iscoroutinefunction(value.commit) and not value.registry.has():
            raise InvalidOption(
                "The scoped session in tx= has no session on the event loop's thread. Get the session first, in the "
                "thread that commits it, as in `session = db.session()`, and pass tx=session."
            )
        value = value()
    tx: Transaction = value
    return tx


def _is_scoped(value: object) -> bool:
    return hasattr(value, "session_factory") and hasattr(value, "registry") and callable(value)


def _check_driver_connection(connection: Any, driver: Driver) -> None:
    if driver == "asyncpg":
        has_transaction = connection.is_in_transaction()
    else:
        if connection.pgconn.pipeline_status:
            raise InvalidOption("The connection in tx= is in pipeline mode. Use it outside `connection.pipeline()`.")
        # Without autocommit, psycopg begins a transaction with the first statement.
        has_transaction = not connection.autocommit or connection.pgconn.transaction_status != _IDLE
    if not has_transaction:
        raise InvalidOption(
            "The connection in tx= has no open transaction, so each statement would commit immediately. "
            "Use it inside a `connection.transaction()` block."
        )
