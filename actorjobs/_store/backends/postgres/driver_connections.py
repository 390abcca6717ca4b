"""Lend the application's asyncpg or psycopg connection to SQLAlchemy.

One engine per driver serves connections to any database, so the engine says nothing
about where a connection leads.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import Any

from sqlalchemy import Connection, Engine, create_engine
from sqlalchemy.dialects import registry
from sqlalchemy.pool import NullPool
from sqlalchemy.util import await_only

from actorjobs._model.transaction import Driver
from actorjobs._store.sql.backend import make_external_dialect
from actorjobs.errors import InvalidOption

_connecting = ContextVar[Any]("actorjobs_driver_connection")
"""The connection that an engine receives when it connects."""
_in_use: set[int] = set()


@contextmanager
def borrow(driver_connection: Any, driver: Driver) -> Generator[Connection]:
    """Wrap a connection, and undo the block's statements if it raises an exception.

    Without the savepoint, a database error would abort the caller's transaction, and
    both drivers would then report its commit as a success. For an async driver, use
    this inside `greenlet_spawn`.
    """
    if id(driver_connection) in _in_use:  # One operation could roll back the savepoint of another.
        raise InvalidOption("The connection in tx= is in use. Await one call at a time, or use dispatch_many().")
    _in_use.add(id(driver_connection))
    token = _connecting.set(driver_connection if driver == "asyncpg" else _DefaultCursors(driver_connection, driver))
    try:
        with _get_engine(driver).connect() as connection:
            connection.exec_driver_sql("SAVEPOINT actorjobs")
            try:
                yield connection
            except BaseException:
                # Bypass SQLAlchemy, which invalidates its connection after a cancellation.
                with suppress(Exception):  # A lost connection fails the caller's commit too.
                    result = driver_connection.execute("ROLLBACK TO SAVEPOINT actorjobs; RELEASE SAVEPOINT actorjobs")
                    if driver != "psycopg":
                        await_only(result)
                raise
            connection.exec_driver_sql("RELEASE SAVEPOINT actorjobs")
    finally:
        _connecting.reset(token)
        _in_use.discard(id(driver_connection))


class _DefaultCursors:
    """A psycopg connection that ignores its `row_factory` and `cursor_factory`."""

    def __init__(self, connection: Any, driver: Driver) -> None:
        self._connection = connection
        self._psycopg = import_module("psycopg")
        self._cursor_class = self._psycopg.Cursor if driver == "psycopg" else self._psycopg.AsyncCursor

    def cursor(self) -> Any:
        return self._cursor_class(self._connection, row_factory=self._psycopg.rows.tuple_row)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


async def _connect(*_arguments: object, **_options: object) -> Any:
    return _connecting.get()


@cache
def _get_engine(driver: Driver) -> Engine:
    dialect = make_external_dialect(registry.load(f"postgresql.{driver}"))
    registry.impls[f"postgresql.external_{driver}"] = lambda: dialect
    options: dict[str, Any]
    if driver == "asyncpg":
        # Unnamed statements leave nothing behind in the session, which may belong to a pooler.
        unnamed: dict[str, Any] = {"prepared_statement_cache_size": 0, "prepared_statement_name_func": str}
        # AUTOCOMMIT only keeps SQLAlchemy's adapter from starting a transaction of its own.
        options = {"isolation_level": "AUTOCOMMIT", "connect_args": {"async_creator_fn": _connect, **unnamed}}
    elif driver == "psycopg_async":
        options = {"use_native_hstore": False, "connect_args": {"async_creator_fn": _connect}}
    else:
        options = {"use_native_hstore": False, "creator": lambda: _connecting.get()}
    return create_engine(f"postgresql+external_{driver}://", poolclass=NullPool, **options)
