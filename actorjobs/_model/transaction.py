"""The protocol that `tx=` accepts."""

from __future__ import annotations

from typing import Protocol, runtime_checkable


@runtime_checkable
class Transaction(Protocol):
    """What `tx=` accepts: SQLAlchemy's Session, AsyncSession, Connection and AsyncConnection."""

    def in_transaction(self) -> bool: ...
