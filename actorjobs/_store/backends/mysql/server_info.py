"""Diagnostics of a MySQL or MariaDB server."""

from __future__ import annotations

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.backends.mysql.topology import read_replication
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.diagnostics import Blockers, OldTransaction, ServerInfo, inspect_server

# Start times are in the server's time zone. At isolation levels below REPEATABLE READ,
# a transaction retains dead rows only while a statement runs. These servers do not
# report which tables a transaction has locked rows in.
_TRANSACTIONS = text("""
SELECT trx_mysql_thread_id, trx_query IS NULL,
  timestampdiff(SECOND, trx_started, convert_tz(utc_timestamp(), '+00:00', 'SYSTEM')),
  trx_isolation_level = 'REPEATABLE READ',
  trx_rows_locked > 0 AND trx_query IS NULL
    AND trx_mysql_thread_id IN (SELECT id FROM information_schema.processlist WHERE db = DATABASE())
FROM information_schema.innodb_trx
WHERE trx_mysql_thread_id NOT IN (0, connection_id())
ORDER BY trx_started
""")


async def read_server_info(database: Database) -> ServerInfo:
    return await inspect_server(database, _read_connections, _read_blockers, read_replication)


def _read_connections(connection: Connection) -> tuple[str, int, int]:
    name = "MariaDB" if getattr(connection.dialect, "is_mariadb", False) else "MySQL"
    limit = connection.execute(text("SELECT @@max_connections")).scalar_one()
    _, count = connection.execute(text("SHOW GLOBAL STATUS LIKE 'Threads_connected'")).one()
    return name, int(limit), int(count)


_CANNOT_CONVERT = 3854


def _read_blockers(connection: Connection, locked_seconds: int) -> Blockers | None:
    old_transactions: list[OldTransaction] = []
    lock_holders: list[OldTransaction] = []
    try:
        rows = connection.execute(_TRANSACTIONS).all()
    except DBAPIError as error:
        # MySQL 8 stores the statements in this table as utf8mb3. The whole query fails
        # while any session runs a statement with a four-byte character, such as an emoji.
        if ERRORS.code(error) != _CANNOT_CONVERT:
            raise
        return None
    for thread, is_idle, seconds, keeps_rows, has_locks in rows:
        description = f"connection {thread} ({'idle in transaction' if is_idle else 'active'})"
        transaction = OldTransaction(description=description, seconds=float(seconds), remedy=f"KILL {thread}")
        if keeps_rows:
            old_transactions.append(transaction)
        if has_locks and seconds >= locked_seconds:
            lock_holders.append(transaction)
    return old_transactions, lock_holders
