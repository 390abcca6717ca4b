"""The facts that `actorjobs doctor` reports about a database file or server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from sqlalchemy import Connection

from actorjobs._store.sql.database import Database
from actorjobs.errors import StorePermissionDenied

LOCKED_SECONDS: Final = 5
"""Locks of a transaction that is younger are not reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileInfo:
    """A database file: how commits are kept, and what holds it. Sizes are bytes."""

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
    """A transaction that is in the way. `what` names it, without its statements; one of a
    standby shows as its replication slot. `seconds` is its age; None if the server does not say. `remedy` is the
    statement that ends it."""

    what: str
    seconds: float | None
    remedy: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerInfo:
    """A database server: how many connections it takes from ordinary users, and how many are open now.
    It has to keep dead rows for `old_transactions`, and `lock_holders` have locks that workers need. Both have those
    that this user may see, the worst first."""

    name: str
    max_connections: int
    connections: int
    old_transactions: Sequence[OldTransaction]
    lock_holders: Sequence[OldTransaction]
    stale_sequences: Sequence[str] = ()
    """The sequences that would generate an id that is already taken."""
    sequence_repair: str = ""
    """The SQL that repairs the stale sequences."""


Blockers: TypeAlias = tuple[list[OldTransaction], list[OldTransaction]]
"""Transactions that keep dead rows, and transactions that hold locks."""


async def inspect_server(
    database: Database,
    read_connections: Callable[[Connection], tuple[str, int, int]],
    read_blockers: Callable[[Connection, int], Blockers],
) -> ServerInfo:
    """Collect the facts about a server.

    Args:
        database: The database to query.
        read_connections: Returns the server's name, connection limit and connection count.
        read_blockers: Takes the age in seconds from which a lock holder is reported.
    """
    name, limit, count = await database.read(read_connections)
    try:
        old, holders = await database.read(lambda connection: read_blockers(connection, LOCKED_SECONDS))
    except StorePermissionDenied:  # listing transactions may need a privilege
        old, holders = [], []
    return ServerInfo(name=name, max_connections=limit, connections=count, old_transactions=old, lock_holders=holders)
