"""Detect the uncommitted writes that a checkpoint would outlive.

A checkpoint commits on its own connection. It is checked against the injected sessions
and connections, and those that the caller or a finished task of its handler has used.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from actorjobs._imports import import_object
from actorjobs._jobs.dispatch.routing import effect_scope, running_handler
from actorjobs._support.framework_hooks import is_in_atomic_block
from actorjobs._support.lifetime import ExpiringVar, current_lifetime
from actorjobs.errors import Fail, InvalidOption

_WRITE = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:WITH\b.*?[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)

_watched = ExpiringVar[WeakSet[Any]]("actorjobs_watched_sessions")
"""The caller's sessions and connections. A set never changes, because tasks share it."""
_owners = WeakKeyDictionary[Any, ref[Any]]()
"""The session, or the connection itself, that commits each connection's writes."""
_written = WeakSet[Any]()
"""The transactions that have executed a write."""
_last_uses = WeakKeyDictionary[Any, tuple[object, ref[asyncio.Task[Any]]]]()
"""The scope and the task that last used each session or connection."""


class UncommittedWrites(InvalidOption, Fail):
    """A checkpoint preceded a commit. The error is permanent, because a retry would repeat it."""


def require_commit() -> None:
    """Raise `UncommittedWrites` if the caller's writes could still be rolled back."""
    if is_in_atomic_block() or any(map(_has_writes, [*(_watched.get() or ()), *_find_left_by_tasks()])):
        raise UncommittedWrites(
            "checkpoint() was called with uncommitted writes, or inside atomic(). After a rollback, the run would skip "
            "work that was never stored. Commit first, and then save the checkpoint."
        )


def _identify_scope() -> object:
    """Identify the calling attempt and step, without keeping their sessions alive."""
    return current_lifetime.get(), id(effect_scope.get())


def _find_left_by_tasks() -> Iterator[object]:
    """Yield the sessions and connections of finished tasks. A running task may still commit its own."""
    for reference in _last_uses.keyrefs():  # This is a copy, so other threads can add keys.
        if (owner := reference()) is not None:
            scope, task_reference = _last_uses[owner]
            task = task_reference()
            if scope == _identify_scope() and (task is None or task.done()):
                yield owner


def _has_writes(owner: Any) -> bool:
    if owner.get_transaction() in _written:
        return True
    is_session = hasattr(owner, "dirty")
    return is_session and bool(owner.new or owner.deleted or any(map(owner.is_modified, owner.dirty)))


def watch_injected(values: Iterable[Any]) -> AbstractContextManager[None]:
    """Watch the sessions and connections among these values and their attributes."""
    candidates = (item for value in values for item in (value, *getattr(value, "__dict__", {}).values()))
    owners = filter(None, map(_watch, candidates))
    return _watched.bind(WeakSet([*(_watched.get() or ()), *owners]))


def _watch(value: Any) -> object:
    """Return the synchronous session or connection behind a value, or `None`."""
    if _is_instance(value, "sqlalchemy.ext.asyncio", "AsyncSession"):
        return value.sync_session
    if _is_instance(value, "sqlalchemy.ext.asyncio", "AsyncConnection"):
        value = value.sync_connection
    if _is_instance(value, "sqlalchemy", "Connection"):
        if value not in _owners:
            _watch_statements(value, value)
        return value
    return value if _is_instance(value, "sqlalchemy.orm", "Session") else None


def _is_instance(value: object, module: str, name: str) -> bool:
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def track_sessions() -> None:
    """Start tracking the sessions and connections of handlers, if the process uses SQLAlchemy."""
    if "sqlalchemy" in sys.modules:
        # A listener for a connection event would make every engine dispatch all of those events.
        listen_once("sqlalchemy:Engine", _on_execute, "do_execute", "do_executemany", "do_execute_no_params")
    if "sqlalchemy.orm" in sys.modules:
        listen_once("sqlalchemy.orm:Session", _on_transaction, "after_transaction_create")
        listen_once("sqlalchemy.orm:Session", _on_connection, "after_begin")


@cache
def listen_once(target: str, callback: Callable[..., None], *names: str) -> None:
    """Register a listener for events of the SQLAlchemy class at `module:name`."""
    from sqlalchemy import event

    for name in names:
        event.listen(import_object(target), name, callback)


def _on_transaction(session: object, _transaction: object) -> None:
    if _watched.get() is not None or running_handler.get() is not None:
        _record_use(session)


def _on_execute(_cursor: object, statement: str, *details: Any) -> None:
    if running_handler.get() is None or details[-1] is None or not _WRITE.match(statement):
        return
    connection = details[-1].root_connection
    owner = _owners[connection]() if connection in _owners else None
    if owner is None or not owner.in_transaction():
        owner = connection
        _watch_statements(connection, owner)
    _record_use(owner)


def _record_use(owner: object) -> None:
    watched = _watched.get() or ()
    if owner not in watched:
        _watched.set(WeakSet([*watched, owner]))
    with suppress(RuntimeError):  # The thread has no event loop.
        if (task := asyncio.current_task()) is not None:
            _last_uses[owner] = _identify_scope(), ref(task)


def _on_connection(session: object, _transaction: object, connection: Any) -> None:
    if session in (_watched.get() or ()):
        _watch_statements(connection, session)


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
        _written.add(transaction)


def _is_autocommit(connection: Any) -> bool:
    if connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT":
        return True
    return getattr(connection.connection.dbapi_connection, "autocommit", None) is True
