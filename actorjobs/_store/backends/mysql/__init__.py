"""The MySQL and MariaDB backend."""

from __future__ import annotations

from sqlalchemy.engine import URL

from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.backends.mysql.schema import MysqlSchema
from actorjobs._store.backends.mysql.server_info import read_server_info
from actorjobs._store.backends.mysql.urls import OPTIONS
from actorjobs._store.sql.backend import Backend
from actorjobs._store.sql.credentials import CredentialSource
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.dialect import Dialect
from actorjobs._store.sql.pooled import baseline_connections
from actorjobs._support.clock import Clock


def _open_database(url: URL, clock: Clock, *, inline: bool, credentials: CredentialSource | None) -> Database:
    from actorjobs._store.backends.mysql.database import MysqlDatabase

    return MysqlDatabase(url, credentials)


def _create_dialect(clock: Clock) -> Dialect:
    from actorjobs._store.backends.mysql.dialect import MysqlDialect

    return MysqlDialect(clock)


BACKEND = Backend(
    schemes=("mysql", "mariadb"),
    example_url="mysql://user:password@host/database",
    extra="mysql",
    open_database=_open_database,
    create_dialect=_create_dialect,
    schema=MysqlSchema(),
    errors=ERRORS,
    url_options=OPTIONS,
    external_drivers={"MySQLdb": "mysqldb", "pymysql": "pymysql"},
    busy_connections=baseline_connections,
    read_server_info=read_server_info,
)
