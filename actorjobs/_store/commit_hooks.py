"""Callbacks that run when the transaction of an application's session ends."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, event

from actorjobs._model.transaction import get_driver

if TYPE_CHECKING:
    from sqlalchemy.orm import Session, SessionTransaction

_CALLBACKS = "actorjobs_calls"

OBSERVED_OPTION = "actorjobs_is_observed"
"""The execution option of a connection whose commits a framework such as Django reports."""


def is_commit_observed(tx: object) -> bool:
    """Return `False` for a plain connection, whose commit this process does not learn of."""
    if isinstance(tx, Connection):
        return OBSERVED_OPTION in tx.get_execution_options()
    return _get_session(tx) is not None


def _get_session(tx: object) -> Session | None:
    if isinstance(tx, Connection) or get_driver(tx):  # This avoids importing the ORM.
        return None
    from sqlalchemy.orm import Session

    session = getattr(tx, "sync_session", tx)
    return session if isinstance(session, Session) else None


def after_transaction(tx: object, call: Callable[[bool], object]) -> None:
    """Register a callback for the end of a session's transaction.

    `call` receives `True` after a commit and `False` otherwise. It also receives
    `False` if the session rolls back to a savepoint created before the registration.
    Plain connections are ignored, because they have no such events.
    """
    session = _get_session(tx)
    if session is None:
        return
    if not session.in_transaction():
        session.begin()
    _listen()
    transaction = session.get_nested_transaction() or session.get_transaction()
    session.info.setdefault(_CALLBACKS, []).append((transaction, call))


def watch_transaction(tx: object, call: Callable[[bool], object]) -> None:
    """Like `after_transaction`, but also watch a connection, for the test doubles.

    A connection reports a commit before it happens, which is too early to notify workers.
    """
    connection = getattr(tx, "sync_connection", tx)
    if not isinstance(connection, Connection):
        after_transaction(tx, call)
        return
    later_savepoints = 0
    has_ended = False

    def on_event(name: str, *_: object) -> None:
        nonlocal later_savepoints, has_ended
        if name == "savepoint":
            later_savepoints += 1
        elif name.endswith("_savepoint") and later_savepoints:
            later_savepoints -= 1
        elif name != "release_savepoint" and not has_ended:
            has_ended = True
            call(name == "commit")

    if not connection.in_transaction():
        connection.begin()
    for name in ("commit", "rollback", "savepoint", "release_savepoint", "rollback_savepoint"):
        event.listen(connection, name, partial(on_event, name))


def listen_to_sessions() -> None:
    """Add the event listeners now, if the application has imported SQLAlchemy's ORM.

    The first dispatch would add them too, but SQLAlchemy does not allow that while
    another listener for the same event is running.
    """
    if "sqlalchemy.orm" in sys.modules:
        _listen()


@cache
def _listen() -> None:
    """Listen to all sessions, because adding listeners to each session is slow."""
    from sqlalchemy.orm import Session

    event.listen(Session, "after_commit", _on_commit)
    event.listen(Session, "after_soft_rollback", _on_rollback)
    # In SQLAlchemy 2.1, closing a session rolls back, but fires only this event.
    event.listen(Session, "after_transaction_end", _on_transaction_end)


def _on_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        _run_callbacks(session, committed=True)


def _on_rollback(session: Session, transaction: SessionTransaction) -> None:
    _run_callbacks(session, committed=False, within=transaction)


def _on_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    # A transaction that has a parent is only a savepoint.
    if transaction.parent is None:
        _run_callbacks(session, committed=False)


def _run_callbacks(session: Session, *, committed: bool, within: SessionTransaction | None = None) -> None:
    pending = session.info.get(_CALLBACKS)
    if not pending:
        return
    session.info[_CALLBACKS] = [entry for entry in pending if not _is_within(entry[0], within)]
    for callback in [callback for transaction, callback in pending if _is_within(transaction, within)]:
        callback(committed)


def _is_within(transaction: Any, outer: SessionTransaction | None) -> bool:
    """Return whether `outer` encloses a transaction. `None` encloses all of them."""
    while transaction is not None and transaction is not outer:
        transaction = transaction.parent
    return transaction is outer
