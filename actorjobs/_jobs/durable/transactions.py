"""Detect database transactions that are open across a durable operation.

Such a transaction can roll back after a step inside it has been recorded, which would
lose the step's writes. Bare database drivers are not detected.
"""

from __future__ import annotations

import sys
from typing import Any
from weakref import ref

from actorjobs._jobs.dispatch.routing import effect_scope
from actorjobs._jobs.sessions import listen_once
from actorjobs._model.transaction import STORE_CONNECTION
from actorjobs._support.framework_hooks import is_in_atomic_block


def track_connections() -> None:
    """Start tracking SQLAlchemy's connections, if the process uses SQLAlchemy."""
    if "sqlalchemy" in sys.modules:
        # A listener for the engine's "begin" event would slow down every query in the process.
        listen_once("sqlalchemy:Pool", _on_checkout, "checkout")
    if "sqlalchemy.orm" in sys.modules:
        listen_once("sqlalchemy.orm:Session", _on_session_begin, "after_transaction_create")


class _SessionTransaction:
    """A session's transaction, which can hold changes before it has a connection."""

    def __init__(self, session: Any, transaction: object) -> None:
        self._session = ref(session)
        self._transaction = ref(transaction)

    @property
    def is_valid(self) -> bool:
        session = self._session()
        return session is not None and session.in_transaction() and session.get_transaction() is self._transaction()


def _on_session_begin(session: object, transaction: Any) -> None:
    if transaction.parent is None and effect_scope.get() is not None:
        _track(_SessionTransaction(session, transaction))


def _on_checkout(_driver_connection: object, record: Any, connection: object) -> None:
    if STORE_CONNECTION not in record.info:
        _track(connection)


def _track(connection: object) -> None:
    connections: list[Any] | None = getattr(effect_scope.get(), "connections", None)
    if connections is not None:
        connections[:] = [*(other for other in connections if other.is_valid), connection]


def has_open_transaction(connections: list[Any], *, in_thread: bool) -> bool:
    """Return `True` if a connection is checked out or this thread is in a transaction."""
    if connections and any(connection.is_valid for connection in connections):
        return True
    return in_thread and is_in_atomic_block()
