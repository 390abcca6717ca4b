"""Diagnostics of a MySQL or MariaDB server."""

from __future__ import annotations

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.diagnostics import Blockers, OldTransaction, ServerInfo, inspect_server

# Times are those of the server's own time zone. At other levels of isolation a transaction keeps dead rows only while a
# statement runs. These servers do not say in which tables a transaction has locked rows.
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
    return await inspect_server(database, _read_connections, _read_blockers)


def _read_connections(connection: Connection) -> tuple[str, int, int]:
    name = "MariaDB" if getattr(connection.dialect, "is_mariadb", False) else "MySQL"
    most = connection.execute(text("SELECT @@max_connections")).scalar_one()
    _, now = connection.execute(text("SHOW GLOBAL STATUS LIKE 'Threads_connected'")).one()
    return name, int(most), int(now)


_CANNOT_CONVERT = 3854


def _read_blockers(connection: Connection, locked_seconds: int) -> Blockers:
    old, holders = list[OldTransaction](), list[OldTransaction]()
    try:
        rows = connection.execute(_TRANSACTIONS).all()
    except DBAPIError as error:
        # MySQL 8 keeps the statements in this table as utf8mb3. It shows no transaction at all while a statement of any
        # session has a character of four bytes, as some of the store's do.
        if ERRORS.code(error) != _CANNOT_CONVERT:
            raise
        return old, holders
    for thread, is_idle, seconds, keeps_rows, has_locks in rows:
        what = f"connection {thread} ({'idle in transaction' if is_idle else 'active'})"
        found = OldTransaction(what=what, seconds=float(seconds), remedy=f"KILL {thread}")
        if keeps_rows:
            old.append(found)
        if has_locks and seconds >= locked_seconds:
            holders.append(found)
    return old, holders
