"""The SQLite backend."""

from __future__ import annotations

from typing import Any

from sqlalchemy.engine import URL

from actorjobs._store.backends.sqlite.errors import ERRORS
from actorjobs._store.backends.sqlite.file_info import read_file_info
from actorjobs._store.backends.sqlite.schema import SqliteSchema
from actorjobs._store.backends.sqlite.urls import database_path, is_in_memory
from actorjobs._store.backends.sqlite.wakeups import encode_topic, wake_workers_of
from actorjobs._store.sql.backend import Backend
from actorjobs._store.sql.credentials import CredentialSource
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.dialect import Dialect
from actorjobs._support.clock import Clock
from actorjobs._support.pacing import get_pacing


def _open_database(url: URL, clock: Clock, *, inline: bool, credentials: CredentialSource | None) -> Database:
    from actorjobs._store.backends.sqlite.database import SqliteDatabase

    database = SqliteDatabase(url, inline=inline, durable=get_pacing(clock).waits_for_fsync)
    database.schedule_checkpoints()
    return database


def _create_dialect(clock: Clock) -> Dialect:
    from actorjobs._store.backends.sqlite.dialect import SqliteDialect

    return SqliteDialect(clock)


def _notify(driver_connection: Any, topic: str, count: float) -> None:
    wake_workers_of(driver_connection, encode_topic(topic))


BACKEND = Backend(
    schemes=("sqlite",),
    example_url="sqlite:///file.db",
    open_database=_open_database,
    create_dialect=_create_dialect,
    schema=SqliteSchema(),
    errors=ERRORS,
    database_path=database_path,
    is_in_memory=is_in_memory,
    external_drivers={"sqlite3": "pysqlite"},
    external_notify=_notify,
    read_file_info=read_file_info,
)
