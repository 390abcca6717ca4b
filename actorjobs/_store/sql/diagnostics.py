"""Diagnostics of a database file or server, for `actorjobs doctor` and the startup checks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, NoReturn, TypeAlias

from sqlalchemy import Connection

from actorjobs._store.sql.database import Database
from actorjobs.errors import InvalidOption, StorePermissionDenied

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
    version_with_race: str | None
    """The version of SQLite, if a checkpoint that races with a write can corrupt the file."""
    is_shared: bool
    """Whether the file also has the application's tables."""


class OldTransaction(NamedTuple):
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


class Replication(NamedTuple):
    """A server's replication mode, the effect of a failover, and advice if the mode needs attention."""

    mode: str
    failover: str
    advice: str = ""


NO_LOSS: Final = "a failover to a node that confirms commits loses no acknowledged run"
ASYNCHRONOUS_LOSS: Final = "a failover can lose acknowledged runs, repeat finished work, and reuse attempt numbers"
NO_STANDBY: Final = Replication(
    "no standby is visible", "losing the server's storage loses all runs since its last backup"
)
ON_STANDBY: Final = Replication(
    "this server is a read-only standby", "writes fail until it is promoted", "Connect to the primary."
)


class UnsupportedTopology(InvalidOption):
    """The database engine, its cluster, or a proxy would break the store's guarantees."""


def reject_engine(name: str) -> NoReturn:
    raise UnsupportedTopology(
        f"Expected a PostgreSQL, MariaDB, or MySQL server, got {name}, which is not supported. "
        "Runs could start twice if its locks behave differently. Use a supported database for the store."
    )


def reject_splitting() -> NoReturn:
    raise UnsupportedTopology(
        "Expected every query to reach the primary, but a proxy sends reads to a standby (read replica), "
        "which may be stale. Connect to the primary, or turn off read/write splitting for actorjobs."
    )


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
        unlisted_reason: Why transactions could not be listed, or `None` if they were.
        replication: The replication mode.
    """

    name: str
    max_connections: int
    connections: int
    old_transactions: Sequence[OldTransaction]
    lock_holders: Sequence[OldTransaction]
    unlisted_reason: str | None
    replication: Replication
    stale_sequences: Sequence[str] = ()
    """The sequences that would generate an ID that is already taken."""
    sequence_repair: str = ""
    """The SQL that repairs the stale sequences."""
    exposed_tables: Sequence[str] = ()
    """The store's tables that Supabase's role for anonymous requests can read."""


Blockers: TypeAlias = tuple[list[OldTransaction], list[OldTransaction]]
"""The transactions that prevent dead row cleanup, and the lock holders."""


async def inspect_server(
    database: Database,
    read_connections: Callable[[Connection], tuple[str, int, int]],
    read_blockers: Callable[[Connection, int], Blockers | None],
    read_replication: Callable[[Connection], Replication],
) -> ServerInfo:
    """Collect diagnostics from a database server.

    Args:
        database: The database to query.
        read_connections: Returns the server's name, connection limit, and connection
            count.
        read_blockers: Returns the blocking transactions, given the minimum age of a
            lock holder in seconds, or `None` if the server cannot list them right now.
        read_replication: Returns the replication mode.
    """
    name, limit, count = await database.read(read_connections)
    try:
        blockers = await database.read(lambda connection: read_blockers(connection, LOCKED_SECONDS))
        unlisted_reason = "the server could not list them this time" if blockers is None else None
    except StorePermissionDenied:
        blockers = None
        unlisted_reason = "this user lacks permission to list them"
    old_transactions, lock_holders = blockers or ((), ())
    return ServerInfo(
        name=name,
        max_connections=limit,
        connections=count,
        old_transactions=old_transactions,
        lock_holders=lock_holders,
        unlisted_reason=unlisted_reason,
        replication=await database.read(read_replication),
    )
