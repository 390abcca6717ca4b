"""The protocol that `tx=` accepts."""

from __future__ import annotations

from typing import Protocol, runtime_checkable


@runtime_checkable
class Transaction(Protocol):
    """A database transaction that can be passed as `tx=`.

    SQLAlchemy's `Session`, `AsyncSession`, `Connection`, and `AsyncConnection` satisfy
    this protocol.
    """

    def in_transaction(self) -> bool:
        """Return `True` if a transaction is in progress."""
        ...


STORE_CONNECTION = "actorjobs_store"
"""The key in SQLAlchemy's `Connection.info` that marks the store's own connections."""
