"""Select the driver and the SQL dialect for a database URL. Drivers are imported on demand."""

from __future__ import annotations

from sqlalchemy.engine import URL

from actorjobs._store.schema.columns import MYSQL
from actorjobs._store.sql.database import Database, parse_url
from actorjobs._store.sql.dialect import Dialect
from actorjobs._support.clock import Clock
from actorjobs.errors import InvalidOption


async def open_database(url: str, clock: Clock, *, inline: bool = False) -> Database:
    """Connect to whatever `url` names. `inline` runs SQLite in the calling thread and blocks it."""
    parsed = parse_url(url)
    if parsed.get_backend_name() == "sqlite":
        from actorjobs._store.backends.sqlite.database import SqliteDatabase

        return SqliteDatabase(parsed, inline=inline, is_durable=not clock.is_virtual)
    try:
        if parsed.get_backend_name() in MYSQL:
            from actorjobs._store.backends.mysql.database import MysqlDatabase

            return MysqlDatabase(parsed)
        from actorjobs._store.backends.postgres.database import PostgresDatabase

        return PostgresDatabase(parsed)
    except ModuleNotFoundError as error:
        extra = "mysql" if parsed.get_backend_name() in MYSQL else "postgres"
        raise InvalidOption(f"{parsed.drivername}:// needs {error.name}: install actorjobs[{extra}]") from None


def dialect_of(url: URL, clock: Clock) -> Dialect:
    """The dialect of a database at an address that `parse_url` has accepted. The others are not even imported."""
    backend = url.get_backend_name()
    if backend in MYSQL:
        from actorjobs._store.backends.mysql.dialect import MysqlDialect

        return MysqlDialect(clock)
    if backend == "postgresql":
        from actorjobs._store.backends.postgres.dialect import PostgresDialect

        return PostgresDialect(clock)
    from actorjobs._store.backends.sqlite.dialect import SqliteDialect

    return SqliteDialect(clock)
