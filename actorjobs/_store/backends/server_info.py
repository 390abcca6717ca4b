"""What `actorjobs doctor` says about a database server: its connections, and transactions that are in the way."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection, text
from sqlalchemy.engine import URL
from sqlalchemy.exc import DBAPIError

from actorjobs._store.schema.columns import MYSQL
from actorjobs._store.sql.database import Database, error_code
from actorjobs._store.sql.pooled import usual_connections
from actorjobs.errors import StoreRefused

MANY_TRANSACTIONS: Final = 10_000
"""An open transaction is reported only after so many others have begun. Until then it keeps few dead rows."""
VERY_MANY_TRANSACTIONS: Final = 1_000_000
"""The same for a replication slot. PostgreSQL does not say since when it keeps them: at a thousand a second this is a
quarter of an hour."""
LOCKED_SECONDS: Final = 5
"""Locks of a transaction that is younger are not reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OldTransaction:
    """A transaction that is in the way. `what` names it, without its statements; one of a
    standby shows as its replication slot. `seconds` is its age; None if the server does not say. `remedy` is the
    statement that ends it."""

    what: str
    seconds: float | None
    remedy: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerFacts:
    """A database server: how many connections it takes from ordinary users, and how many are open now.
    It has to keep dead rows for `old_transactions`, and `lock_holders` have locks that workers need. Both have those
    that this user may see, the worst first."""

    name: str
    most_connections: int
    connections: int
    old_transactions: Sequence[OldTransaction]
    lock_holders: Sequence[OldTransaction]


def busy_connections(url: URL) -> int:
    """How many connections to the server itself a busy worker process has. With `listen` the address is that of a
    PgBouncer, and only the connection that listens goes to the server."""
    if url.get_backend_name() == "sqlite":
        return 0
    return 1 if "listen" in url.query else usual_connections(url)


async def read_server_facts(database: Database) -> ServerFacts | None:
    """None where the store is a file."""
    if database.url.get_backend_name() == "sqlite":
        return None
    is_mysql = database.url.get_backend_name() in MYSQL
    name, most, now = await database.read(_mysql_connections if is_mysql else _postgres_connections)
    try:
        old, holders = await database.read(_mysql_transactions if is_mysql else _postgres_transactions)
    except StoreRefused:  # MySQL shows transactions only to users with the right PROCESS
        old, holders = [], []
    return ServerFacts(name=name, most_connections=most, connections=now, old_transactions=old, lock_holders=holders)


# Of the sessions of others, a user without rights sees neither the kind nor the times.
_POSTGRES_CONNECTIONS = text("""
SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
    - coalesce(current_setting('reserved_connections', true), '0')::int,
  (SELECT count(*) FROM pg_stat_activity
    WHERE datid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend')
""")

# A vacuum keeps no dead rows, however long it takes. Transactions count in their own database, slots in all.
_POSTGRES_TRANSACTIONS = text("""
SELECT what, seconds::float8, remedy FROM (
  SELECT format('process %s (%s, %s)', pid, coalesce(nullif(application_name, ''), 'without a name'), state) AS what,
    extract(epoch FROM clock_timestamp() - xact_start) AS seconds,
    format('SELECT pg_terminate_backend(%s)', pid) AS remedy,
    greatest(age(backend_xid), age(backend_xmin)) AS transactions, CAST(:many AS int) AS many
  FROM pg_stat_activity
  WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
    AND xact_start IS NOT NULL AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
  UNION ALL
  SELECT format('prepared transaction %s', gid), extract(epoch FROM clock_timestamp() - prepared),
    format('ROLLBACK PREPARED %L', gid), age(transaction), CAST(:many AS int)
  FROM pg_prepared_xacts WHERE database = current_database()
  UNION ALL
  SELECT format('replication slot %s (%s)', slot_name, CASE WHEN active THEN 'in use' ELSE 'not in use' END), NULL,
    format('SELECT pg_drop_replication_slot(%L)', slot_name), age(xmin), CAST(:very_many AS int)
  FROM pg_replication_slots
) AS found
WHERE transactions >= many ORDER BY transactions DESC, seconds DESC
""")

# Workers skip locked keys and schedules, so nobody may be seen waiting for these. A transaction that waits itself is
# not to blame.
_POSTGRES_HOLDERS = text("""
SELECT format('process %s (%s, %s)', pid, coalesce(nullif(application_name, ''), 'without a name'), state),
  extract(epoch FROM clock_timestamp() - xact_start)::float8, format('SELECT pg_terminate_backend(%s)', pid)
FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND wait_event_type IS DISTINCT FROM 'Lock'
  AND xact_start <= clock_timestamp() - CAST(:seconds AS int) * interval '1 second' AND pid IN (
    SELECT held.pid FROM pg_locks held JOIN pg_class ours ON ours.oid = held.relation
    WHERE starts_with(relname, 'actorjobs_') AND pg_table_is_visible(ours.oid) AND (
      (relname IN ('actorjobs_limit_keys', 'actorjobs_schedules') AND mode <> 'AccessShareLock')
      OR held.pid IN (SELECT unnest(pg_blocking_pids(waiting.pid)) FROM pg_locks waiting WHERE NOT waiting.granted)))
ORDER BY xact_start
""")

# Times are those of the server's own time zone. At other levels of isolation a transaction keeps dead rows only while a
# statement runs. These servers do not say in which tables a transaction has locked rows.
_MYSQL_TRANSACTIONS = text("""
SELECT trx_mysql_thread_id, trx_query IS NULL,
  timestampdiff(SECOND, trx_started, convert_tz(utc_timestamp(), '+00:00', 'SYSTEM')),
  trx_isolation_level = 'REPEATABLE READ',
  trx_rows_locked > 0 AND trx_query IS NULL
    AND trx_mysql_thread_id IN (SELECT id FROM information_schema.processlist WHERE db = DATABASE())
FROM information_schema.innodb_trx
WHERE trx_mysql_thread_id NOT IN (0, connection_id())
ORDER BY trx_started
""")


def _postgres_connections(connection: Connection) -> tuple[str, int, int]:
    most, now = connection.execute(_POSTGRES_CONNECTIONS).one()
    return "PostgreSQL", most, now


def _postgres_transactions(connection: Connection) -> tuple[list[OldTransaction], list[OldTransaction]]:
    """Those that keep dead rows, and those that hold locks."""
    limits = {"many": MANY_TRANSACTIONS, "very_many": VERY_MANY_TRANSACTIONS, "seconds": LOCKED_SECONDS}
    old, holders = (
        [OldTransaction(what=what, seconds=seconds, remedy=remedy) for what, seconds, remedy in rows]
        for rows in (connection.execute(query, limits) for query in (_POSTGRES_TRANSACTIONS, _POSTGRES_HOLDERS))
    )
    return old, holders


def _mysql_connections(connection: Connection) -> tuple[str, int, int]:
    name = "MariaDB" if getattr(connection.dialect, "is_mariadb", False) else "MySQL"
    most = connection.execute(text("SELECT @@max_connections")).scalar_one()
    _, now = connection.execute(text("SHOW GLOBAL STATUS LIKE 'Threads_connected'")).one()
    return name, int(most), int(now)


_CANNOT_CONVERT = 3854


def _mysql_transactions(connection: Connection) -> tuple[list[OldTransaction], list[OldTransaction]]:
    old, holders = list[OldTransaction](), list[OldTransaction]()
    try:
        rows = connection.execute(_MYSQL_TRANSACTIONS).all()
    except DBAPIError as error:
        # MySQL 8 keeps the statements in this table as utf8mb3. It shows no transaction at all while a statement of any
        # session has a character of four bytes, as some of ours do.
        if error_code(error) != _CANNOT_CONVERT:
            raise
        return old, holders
    for thread, is_idle, seconds, keeps_rows, has_locks in rows:
        what = f"connection {thread} ({'idle in transaction' if is_idle else 'active'})"
        found = OldTransaction(what=what, seconds=float(seconds), remedy=f"KILL {thread}")
        if keeps_rows:
            old.append(found)
        if has_locks and seconds >= LOCKED_SECONDS:
            holders.append(found)
    return old, holders
