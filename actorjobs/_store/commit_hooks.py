"""Functions to call when the transaction of a caller's session is over."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from sqlalchemy import event

if TYPE_CHECKING:
    from sqlalchemy.orm import Session, SessionTransaction

_CALLS = "actorjobs_calls"


def after_transaction(tx: object, call: Callable[[bool], object]) -> None:
    """Call `call(is_committed)` when the session's transaction is over, and `call(False)` when it rolls back to a
    savepoint from before this call. Does nothing for a plain connection, which has no such events."""
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    session = tx.sync_session if isinstance(tx, AsyncSession) else tx
    if not isinstance(session, Session):
        return
    if not session.in_transaction():
        session.begin()
    if _CALLS not in session.info:
        session.info[_CALLS] = []
        event.listen(session, "after_commit", _committed)
        event.listen(session, "after_soft_rollback", _rolled_back)
        event.listen(session, "after_transaction_end", _ended)
    session.info[_CALLS].append((session.get_nested_transaction() or session.get_transaction(), call))


def _committed(session: Session) -> None:
    if not session.in_nested_transaction():
        _call(session, is_committed=True)


def _rolled_back(session: Session, transaction: SessionTransaction) -> None:
    _call(session, is_committed=False, within=transaction)


def _ended(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:  # not the end of a savepoint
        _call(session, is_committed=False)


def _call(session: Session, *, is_committed: bool, within: SessionTransaction | None = None) -> None:
    waiting = session.info[_CALLS]
    due = [one for one in waiting if within is None or _is_within(one[0], within)]
    session.info[_CALLS] = [one for one in waiting if one not in due]
    for _, call in due:
        call(is_committed)


def _is_within(transaction: Any, outer: SessionTransaction) -> bool:
    while transaction is not None and transaction is not outer:
        transaction = transaction.parent
    return transaction is outer
