"""Detect the open transactions that a checkpoint, a step, or an attempt would outlive.

A checkpoint commits on its own connection. It is checked against the injected sessions
and connections, and those that the caller or a finished task of its handler has used.

A step is checked against the transactions that it has begun or used, even for a read. A
later transaction on the same connection may belong to another run, and does not count.

In both cases, a task that is still running may commit its own transaction. Bare database
drivers cannot be tracked, but `is_in_transaction` can query a given connection. All
references are weak, so no connection is kept alive.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from functools import cache, lru_cache, partial
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary, WeakSet, ref

from actorjobs._compat.asyncio import find_running_loop
from actorjobs._imports import import_object
from actorjobs._jobs.dispatch.routing import effect_scope, running_handler
from actorjobs._model.transaction import STORE_CONNECTION
from actorjobs._support.framework_hooks import is_in_atomic_block
from actorjobs._support.lifetime import ExpiringVar, Lifetime, current_lifetime
from actorjobs.errors import Fail, InvalidOption

_WRITE = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:WITH\b.*?[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)

_LIBPQ_IN_TRANSACTION = (1, 2, 3)
"""The statuses ACTIVE, INTRANS, and INERROR."""
_MYSQL_IN_TRANSACTION = 1
"""The status flag SERVER_STATUS_IN_TRANS."""

_DRIVERS: tuple[tuple[str, str, Callable[[Any], object]], ...] = (
    ("sqlite3", "Connection", lambda db: db.in_transaction),
    ("aiosqlite", "Connection", lambda db: db.in_transaction),
    ("psycopg", "BaseConnection", lambda db: db.info.transaction_status in _LIBPQ_IN_TRANSACTION),
    ("psycopg2.extensions", "connection", lambda db: db.info.transaction_status in _LIBPQ_IN_TRANSACTION),
    ("asyncpg", "Connection", lambda db: db.is_in_transaction()),
    ("asyncpg.pool", "PoolConnectionProxy", lambda db: db.is_in_transaction()),
    ("pymysql.connections", "Connection", lambda db: db.open and db.server_status & _MYSQL_IN_TRANSACTION),
    ("aiomysql", "Connection", lambda db: not db.closed and db.get_transaction_status()),
    ("asyncmy", "Connection", lambda db: db.connected and db.get_transaction_status()),
    ("mysql.connector.abstracts", "MySQLConnectionAbstract", lambda db: db.in_transaction),
)
"""The module and name of each driver's connection class, and how to read its state."""
_SQLALCHEMY_TYPES = (
    ("sqlalchemy", "Connection"),
    ("sqlalchemy.orm", "Session"),
    ("sqlalchemy.ext.asyncio", "AsyncConnection"),
    ("sqlalchemy.ext.asyncio", "AsyncSession"),
)

_TaskReference: TypeAlias = ref[asyncio.Task[Any]]

_watched = ExpiringVar[WeakSet[Any]]("actorjobs_watched_sessions")
"""The caller's sessions and connections. A set never changes, because tasks share it."""
_owners = WeakKeyDictionary[Any, ref[Any]]()
"""The session, or the connection itself, that commits each connection's writes."""
_writers = WeakKeyDictionary[Any, set[Lifetime | None]]()
"""The attempts that have executed a write in each transaction."""
_autocommitted = WeakSet[Any]()
"""The transactions of sessions whose connection commits each statement."""
_uses = WeakKeyDictionary[Any, WeakKeyDictionary[Any, set[_TaskReference | None]]]()
"""The tasks that have used each transaction, by handler, branch, or try. A thread is `None`."""
_begun = WeakKeyDictionary[Any, WeakKeyDictionary[Any, _TaskReference | None]]()
"""The task that has begun a transaction on each connection, by branch or try."""
_begin_scopes = WeakKeyDictionary[Any, ref[Any]]()
"""The branch or try that has begun each connection's latest transaction, if any."""


class UncommittedWrites(InvalidOption, Fail):
    """A checkpoint preceded a commit. The error is permanent, because a retry would repeat it."""


def require_commit() -> None:
    """Raise `UncommittedWrites` if the caller's writes could still be rolled back."""
    if is_in_atomic_block() or any(map(_has_writes, [*(_watched.get() or ()), *_find_left_by_tasks()])):
        raise UncommittedWrites(
            "checkpoint() was called with uncommitted writes, or inside atomic(). After a rollback, the run would skip "
            "work that was never stored. Commit first, and then save the checkpoint."
        )


def has_open_transaction(scope: object, *, ignore_joined: bool) -> bool:
    """Return `True` if a handler, step, or branch has begun or used a transaction that is still open.

    Args:
        scope: The handler's context, the step's try, or the branch.
        ignore_joined: Whether to ignore a connection's transaction if a session has
            joined it. The session's own transaction still counts.
    """
    caller = _find_task()
    for owner, tasks in [*_find_open(scope), *_find_begun(scope)]:
        if ignore_joined and owner in _owners and _owners[owner]() is not owner:
            continue
        if _is_autocommitted(owner):
            continue
        if any(task is None or task() is caller or _has_finished(task) for task in tasks):
            return True
    return False


@lru_cache(maxsize=1024)
def is_connection_type(kind: type) -> bool:
    """Return `True` for the class of a session or connection that `is_in_transaction` can query."""
    names = [*_SQLALCHEMY_TYPES, *((module, name) for module, name, _ in _DRIVERS)]
    return any(issubclass(kind, getattr(sys.modules.get(module), name, ())) for module, name in names)


def is_in_transaction(value: Any) -> bool:
    """Return `True` if a value is a session or connection with an open transaction.

    This does no I/O, and works in any thread.
    """
    if (owner := _find_owner(value)) is not None:
        if not _is_instance(owner, "sqlalchemy", "Connection"):
            return owner.in_transaction() and not _is_autocommitted(owner)
        return owner.in_transaction() and (owner.invalidated or _can_roll_back(owner))
    for module, name, read_state in _DRIVERS:
        if _is_instance(value, module, name):
            with suppress(Exception):  # Some drivers raise an error if the connection is closed.
                return bool(read_state(value))
    return False


def count_changes(value: Any) -> int | None:
    """Return the number of rows that an open SQLite connection has changed, or else `None`."""
    if _is_instance(value, "sqlite3", "Connection") or _is_instance(value, "aiosqlite", "Connection"):
        with suppress(Exception):  # The connection is closed.
            return int(value.total_changes)
    return None


def _is_autocommitted(owner: Any) -> bool:
    return owner.get_transaction() in _autocommitted and not _has_changes(owner)


def _find_left_by_tasks() -> Iterator[object]:
    """Yield the sessions and connections that finished tasks have left in a transaction."""
    for owner, tasks in _find_open(_find_scope()):
        if any(task is not None and _has_finished(task) for task in tasks):
            yield owner


def _find_open(scope: object) -> Iterator[tuple[Any, set[_TaskReference | None]]]:
    """Yield the session or connection of each open transaction of a scope, with its tasks."""
    if scope not in _uses:
        return
    for reference in _uses[scope].keyrefs():  # This is a copy, so other threads can add keys.
        if (transaction := reference()) is not None:
            owner = transaction.session if hasattr(transaction, "session") else transaction.connection
            if owner.get_transaction() is transaction:
                yield owner, _uses[scope][transaction].copy()


def _find_begun(scope: object) -> Iterator[tuple[Any, set[_TaskReference | None]]]:
    """Yield the connection of each open transaction that a scope has begun, with its task."""
    if scope not in _begun:
        return
    from sqlalchemy.exc import InvalidRequestError

    for reference in _begun[scope].keyrefs():
        if (connection := reference()) is not None and _begin_scopes.get(connection) == ref(scope):
            with suppress(InvalidRequestError):  # The connection is invalidated, or another thread has closed it.
                if _can_roll_back(connection):
                    yield connection, {_begun[scope][connection]}


def _find_scope() -> object:
    return effect_scope.get() or running_handler.get()


def _find_task() -> asyncio.Task[Any] | None:
    return asyncio.current_task() if find_running_loop() else None


def _has_finished(reference: _TaskReference) -> bool:
    task = reference()
    return task is None or task.done()


def _has_writes(owner: Any) -> bool:
    transaction = owner.get_transaction()
    # A thread that has not copied the attempt's context has no lifetime.
    is_written = transaction in _writers and not _writers[transaction].isdisjoint({current_lifetime.get(), None})
    return is_written or _has_changes(owner)


def _has_changes(owner: Any) -> bool:
    is_session = hasattr(owner, "dirty")
    return is_session and bool(owner.new or owner.deleted or any(map(owner.is_modified, owner.dirty)))


def watch_injected(values: Iterable[Any]) -> AbstractContextManager[None]:
    """Watch the sessions and connections among these values and their attributes."""
    candidates = (item for value in values for item in (value, *getattr(value, "__dict__", {}).values()))
    owners = filter(None, map(_watch, candidates))
    return _watched.bind(WeakSet([*(_watched.get() or ()), *owners]))


def _watch(value: Any) -> object:
    owner = _find_owner(value)
    if _is_instance(owner, "sqlalchemy", "Connection") and owner not in _owners:
        _watch_statements(owner, owner)
    return owner


def _find_owner(value: Any) -> Any:
    """Return the synchronous session or connection behind a value, or `None`."""
    if _is_instance(value, "sqlalchemy.ext.asyncio", "AsyncSession"):
        return value.sync_session
    if _is_instance(value, "sqlalchemy.ext.asyncio", "AsyncConnection"):
        return value.sync_connection
    if _is_instance(value, "sqlalchemy", "Connection") or _is_instance(value, "sqlalchemy.orm", "Session"):
        return value
    return None


def _is_instance(value: object, module: str, name: str) -> bool:
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def track_sessions() -> None:
    """Start tracking the sessions and connections of handlers, if the process uses SQLAlchemy."""
    if "sqlalchemy" in sys.modules:
        # A listener for a connection event would make every engine dispatch all of those events.
        _listen_once("sqlalchemy:Engine", _on_execute, "do_execute", "do_executemany", "do_execute_no_params")
    if "sqlalchemy.orm" in sys.modules:
        _listen_once("sqlalchemy.orm:Session", _on_session_use, "after_transaction_create", "after_attach")
        _listen_once("sqlalchemy.orm:Session", _on_connection, "after_begin")


def track_begins() -> None:
    """Start tracking where transactions begin, because a step can write without emitting an event.

    This makes every engine dispatch all connection events, so only durable handlers call it.
    """
    if "sqlalchemy" in sys.modules:
        _listen_once("sqlalchemy:Engine", _on_begin, "begin")


@cache
def _listen_once(target: str, callback: Callable[..., None], *names: str) -> None:
    """Register a listener for events of the SQLAlchemy class at `module:name`."""
    from sqlalchemy import event

    for name in names:
        event.listen(import_object(target), name, callback)


def track_connection(connection: Any) -> None:
    """Record that a step or branch is using a connection's transaction."""
    if effect_scope.get() is not None and _can_roll_back(connection):
        _record_use(connection)


def _on_begin(connection: object) -> None:
    # The transaction object is not available yet, so the connection stands for it until the next one begins.
    scope = effect_scope.get()
    if scope is None:
        _begin_scopes.pop(connection, None)
        return
    task = _find_task()
    _begun.setdefault(scope, WeakKeyDictionary())[connection] = None if task is None else ref(task)
    _begin_scopes[connection] = ref(scope)


def _on_session_use(session: object, _subject: object) -> None:
    if _watched.get() is not None or _find_scope() is not None:
        _watch_owner(session)


def _on_execute(_cursor: object, statement: str, *details: Any) -> None:
    if _find_scope() is None or details[-1] is None:
        return
    connection = details[-1].root_connection
    track_connection(connection)
    if not _WRITE.match(statement) or not _can_roll_back(connection):
        return
    owner = _owners[connection]() if connection in _owners else None
    if owner is None or not owner.in_transaction():
        owner = connection
        _watch_statements(connection, owner)
    _watch_owner(owner)


def _watch_owner(owner: object) -> None:
    watched = _watched.get() or ()
    if owner not in watched:
        _watched.set(WeakSet([*watched, owner]))
    _record_use(owner)


def _record_use(owner: Any) -> None:
    scope = _find_scope()
    transaction = owner.get_transaction()
    if scope is not None and transaction is not None:
        task = _find_task()
        transactions = _uses.setdefault(scope, WeakKeyDictionary())
        transactions.setdefault(transaction, set()).add(None if task is None else ref(task))


def _on_connection(session: Any, _transaction: object, connection: Any) -> None:
    if session in (_watched.get() or ()):
        _watch_statements(connection, session)
        if _is_autocommit(connection):
            _autocommitted.add(session.get_transaction())


def _watch_statements(connection: Any, owner: object) -> None:
    from sqlalchemy import event

    if connection not in _owners:
        # SQLAlchemy would ignore a function that it has registered for an earlier connection with the same `id`.
        event.listen(connection, "after_cursor_execute", partial(_on_statement))
    _owners[connection] = ref(owner)


def _on_statement(connection: Any, _cursor: object, statement: str, *_details: object) -> None:
    owner = _owners[connection]()
    transaction = None if owner is None else owner.get_transaction()
    if transaction is not None and _WRITE.match(statement) and not _is_autocommit(connection):
        _writers.setdefault(transaction, set()).add(current_lifetime.get())


def _can_roll_back(connection: Any) -> bool:
    """Return `True` if the connection is in a transaction of the application."""
    return connection.in_transaction() and STORE_CONNECTION not in connection.info and not _is_autocommit(connection)


def _is_autocommit(connection: Any) -> bool:
    if connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT":
        return True
    pooled = connection.connection
    if getattr(pooled.dbapi_connection, "autocommit", None) is True:
        return True
    driver = pooled.driver_connection
    if getattr(driver, "isolation_level", "") is None and hasattr(driver, "in_transaction"):
        return not driver.in_transaction  # On SQLite without an isolation level, the application sends its own BEGIN.
    return hasattr(driver, "get_autocommit") and bool(driver.get_autocommit())  # MySQL
