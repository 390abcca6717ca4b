"""Reject servers and proxies that would break the store's guarantees, and describe replication.

The usual check is one query without a result, which asyncpg does not prepare first.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from importlib import import_module
from typing import Any

from sqlalchemy import Connection, text
from sqlalchemy.util import await_only

from actorjobs._compat.databases import get_transport
from actorjobs._store.sql.diagnostics import (
    ASYNCHRONOUS_LOSS,
    NO_LOSS,
    NO_STANDBY,
    ON_STANDBY,
    Replication,
    reject_engine,
    reject_splitting,
)

_UNSUPPORTED = {"CockroachDB": "version() ~ 'CockroachDB'", "YugabyteDB": "version() ~ '-YB-'"}
# A proxy routes these two conditions like any read, because they use no catalog and no volatile function.
_READS_STANDBY = "current_setting('in_hot_standby', true) = 'on'"
_HAS_STANDBY = "EXISTS (SELECT FROM pg_stat_get_wal_senders())"
_WRITE = "DO $$ BEGIN END $$"
_PGPOOL_VERSION = "SHOW pool_version /* actorjobs checks for Pgpool-II, and expects this to fail without it */"
_SAMPLED_STATEMENTS = 5
_SAMPLED_SESSIONS = 20
"""The sample size that misses a standby with half of the weight once in a million tries."""

# An unprivileged user sees each WAL sender, but not its state. Logical slots usually serve change data capture.
_REPLICATION = text("""
SELECT pg_is_in_recovery() AS is_standby, current_setting('synchronous_standby_names') AS standby_names,
  current_setting('synchronous_commit') AS level,
  EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical') OR EXISTS (
    SELECT FROM pg_stat_replication WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid)
  ) AS has_standby,
  EXISTS (SELECT FROM pg_stat_replication WHERE coalesce(sync_state, 'sync') IN ('sync', 'quorum')) AS may_be_confirmed
""")


def check_topology(connection: Any, connect: Callable[[], Any]) -> None:
    """Check the server behind a DBAPI connection. `connect` opens another connection.

    A direct connection to a standby passes, because the standby may be promoted.

    Raises:
        InvalidOption: The server is not PostgreSQL, or a proxy sends reads to a standby.
    """
    address: Any = get_transport(connection.driver_connection).get_extra_info("sockname")
    is_proxied = "true" if isinstance(address, str | bytes) else f"inet_client_port() IS DISTINCT FROM {address[1]}"
    suspicions = [*_UNSUPPORTED.values(), _READS_STANDBY, f"({is_proxied} AND {_HAS_STANDBY})"]
    server_error = import_module("asyncpg").PostgresError
    with suppress(server_error):  # Another engine may lack these functions.
        if not _is_true(connection, " OR ".join(suspicions)):
            return
    for name, condition in _UNSUPPORTED.items():
        if _is_true(connection, condition):
            reject_engine(name)
    # Check the writes first, or a promotion between the two checks would look like splitting.
    if _execute(connection, f"{_WRITE}; SELECT WHERE pg_is_in_recovery()") == "SELECT 1":
        return
    if any(_is_true(connection, _READS_STANDBY) for _ in range(_SAMPLED_STATEMENTS)):
        reject_splitting()
    # Pgpool-II picks a node per session. It reports its settings only in a protocol that asyncpg cannot read.
    with suppress(server_error, TimeoutError):  # This is another proxy, or it has no free session.
        _execute(connection, _PGPOOL_VERSION)
        for _ in range(_SAMPLED_SESSIONS):
            with closing(connect()) as sample:
                if _is_true(sample, _READS_STANDBY):
                    reject_splitting()


def _is_true(connection: Any, condition: str) -> bool:
    return _execute(connection, f"SELECT WHERE {condition}") == "SELECT 1"


def _execute(connection: Any, sql: str) -> str:
    status: str = await_only(connection.driver_connection.execute(sql))
    return status


def read_replication(connection: Connection) -> Replication:
    """Describe the replication of this session's commits, using no privilege."""
    server = connection.execute(_REPLICATION).one()
    if server.is_standby:
        return ON_STANDBY
    if not server.standby_names:
        advice = "Set synchronous_standby_names. With Patroni, turn on synchronous_mode and synchronous_mode_strict."
        return Replication("asynchronous", ASYNCHRONOUS_LOSS, advice) if server.has_standby else NO_STANDBY
    advice = "Set synchronous_commit = on for the server, the database, and every role."
    if server.level in ("off", "local"):
        return Replication(f"asynchronous, because synchronous_commit is {server.level}", ASYNCHRONOUS_LOSS, advice)
    mode = f"synchronous ({server.standby_names})"
    if not server.may_be_confirmed:
        return Replication(
            f"{mode}, but no synchronous standby is connected, so writes wait", NO_LOSS, "Check the standbys."
        )
    if server.level == "remote_write":
        return Replication(mode, "a failover can lose acknowledged runs if the standby's host also crashes", advice)
    return Replication(mode, NO_LOSS)
