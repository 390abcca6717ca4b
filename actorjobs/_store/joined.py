"""A database whose transactions are all part of one that the application has passed as `tx=`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from sqlalchemy import Connection

from actorjobs._model.transaction import Transaction
from actorjobs._store.sql.database import Database, WriteKind
from actorjobs._store.user_transactions import UserTransactions

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")


class JoinedDatabase(Database):
    """A `Database` that neither commits nor retries. If it is `blocking`, its coroutines never suspend."""

    def __init__(self, own: Database, user_transactions: UserTransactions, tx: Transaction, *, blocking: bool) -> None:
        self.url = own.url
        self.errors = own.errors
        self._own = own
        self._user_transactions = user_transactions
        self._tx = tx
        self._is_blocking = blocking

    @property
    def engine(self) -> AsyncEngine:
        return self._own.engine

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        if self._is_blocking:
            return self._user_transactions.run_sync(self._tx, work)
        return await self._user_transactions.run(self._tx, work)

    async def _run_write(self, work: Callable[[Any], T], kind: WriteKind, *, throttled: bool = False) -> T:
        return await self.read(work)
