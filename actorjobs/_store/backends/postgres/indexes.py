"""Build indexes without blocking writes, which PostgreSQL cannot do inside a transaction."""

from __future__ import annotations

from functools import partial
from typing import Any

from sqlalchemy import Connection, Index, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.schema import CreateIndex
from sqlalchemy.util import await_only

from actorjobs._store.schema.comparison import find_unbuilt_indexes
from actorjobs._store.sql.database import Database

BUILD_TIMEOUT_SECONDS = 7 * 86400.0

# Django migrates without an event loop, so the server does the waiting.
_PAUSE = text("SELECT pg_sleep(random())")
_IS_BUILDING = text("""
SELECT 1 FROM pg_stat_progress_create_index JOIN pg_class ON pg_class.oid = relid
WHERE datname = current_database() AND starts_with(relname, 'actorjobs_') AND pg_table_is_visible(relid)""")


async def build_indexes(database: Database) -> None:
    """Build the missing indexes, and replace those that an interrupted build has left invalid.

    Concurrent calls take turns by polling. A session lock would leak behind a connection
    pooler, and a statement that waits for it would deadlock with the build.
    """
    while await database.read(find_unbuilt_indexes):
        for sql in await database.read(_plan_next_build):
            await database.read(partial(_execute, sql))  # A write would open a transaction.


def _plan_next_build(connection: Connection) -> list[str]:
    connection.execute(_PAUSE)
    if connection.execute(_IS_BUILDING).all() or not (indexes := find_unbuilt_indexes(connection)):
        return []
    return [f"DROP INDEX CONCURRENTLY IF EXISTS {indexes[0].name}", _render(indexes[0], connection)]


def _render(index: Index, connection: Connection) -> str:
    sql = str(CreateIndex(index).compile(connection)).replace("INDEX", "INDEX CONCURRENTLY IF NOT EXISTS", 1)
    return f"{sql} WHERE {index.info['where']}" if "where" in index.info else sql


def _execute(sql: str, connection: Connection) -> None:
    """Execute a statement without the driver's usual timeout, and without preparing it."""
    if not connection.dialect.is_async:
        connection.exec_driver_sql(sql)
        return
    driver: Any = connection.connection.driver_connection
    try:
        await_only(driver.execute(sql, timeout=BUILD_TIMEOUT_SECONDS))
    except Exception as error:
        raise DBAPIError(sql, None, error) from error
