"""Diagnostics that `actorjobs doctor` reports about a database file or server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from sqlalchemy import Connection

from actorjobs._store.sql.database import Database
from actorjobs.errors import StorePermissionDenied

LOCKED_SECONDS: Final = 5
"""The minimum age of a transaction whose locks are reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileInfo:
    """A database file's durability settings, file system and sizes in bytes."""

    path: str
    journal_mode: str
    is_durable: bool
    file_system: str | None
    is_on_network: bool
    size: int
    free: int
    is_writable: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class OldTransaction:
    """A long-running transaction that holds locks or prevents dead row cleanup.

    Attributes:
        description: A description of the transaction, without its statements. A
            transaction on a standby appears as its replication slot.
        seconds: The age of the transaction, or `None` if the server does not report it.
        remedy: The SQL statement that ends the transaction.
    """

    description: str
    seconds: float | None
    remedy: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerInfo:
    """The connection usage and long-running transactions of a database server.

    Transactions are listed worst first, and only if they are visible to this user.

    Attributes:
        name: The product name, such as "PostgreSQL".
        max_connections: The connection limit for unprivileged users.
        connections: The number of open connections.
        old_transactions: The transactions that prevent the cleanup of dead rows.
        lock_holders: The transactions that hold locks that workers need.
    """

    name: str
    max_connections: int
    connections: int
    old_transactions: Sequence[OldTransaction]
    lock_holders: Sequence[OldTransaction]
    stale_sequences: Sequence[str] = ()
    """The sequences that would generate an ID that is already taken."""
    sequence_repair: str = ""
    """The SQL that repairs the stale sequences."""


Blockers: TypeAlias = tuple[list[OldTransaction], list[OldTransaction]]
"""The transactions that prevent dead row cleanup, and the lock holders."""


async def inspect_server(
    database: Database,
    read_connections: Callable[[Connection], tuple[str, int, int]],
    read_blockers: Callable[[Connection, int], Blockers],
) -> ServerInfo:
    """Collect diagnostics from a database server.

    Args:
        database: The database to query.
        read_connections: Returns the server's name, connection limit, and connection
            count.
        read_blockers: Returns the blocking transactions, given the minimum age of a
            lock holder in seconds.
    """
    name, limit, count = await database.read(read_connections)
    try:
        old_transactions, lock_holders = await database.read(
            lambda connection: read_blockers(connection, LOCKED_SECONDS)
        )
    except StorePermissionDenied:  # Listing transactions may require a privilege.
        old_transactions = []
        lock_holders = []
    return ServerInfo(
        name=name,
        max_connections=limit,
        connections=count,
        old_transactions=old_transactions,
        lock_holders=lock_holders,
    )
