"""The protocol that `tx=` accepts."""

from __future__ import annotations

from typing import Protocol, runtime_checkable


@runtime_checkable
class Transaction(Protocol):
    """A SQLAlchemy `Session`, `AsyncSession`, `Connection` or `AsyncConnection`, for `tx=`."""

    def in_transaction(self) -> bool: ...
