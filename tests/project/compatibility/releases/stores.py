"""Load the store of a release into the schema that the release created, on any database."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any, TypeVar
from uuid import UUID

import pytest
import sqlalchemy as sa

import actorjobs as aj
from actorjobs._store.schema.tables import VERSION_TABLE
from actorjobs._store.sql.migrate import MIGRATIONS, upgrade
from actorjobs._store.store import open_store
from tests.project.compatibility.releases.jobs import CREATED_AT
from tests.store.databases import admin_engine, create_database, drop_database

T = TypeVar("T")

STORES = {path.parent.name: path for path in sorted(Path(__file__).parent.glob("*/store.sql"))}
UPGRADED_AT = CREATED_AT + timedelta(minutes=3)

FIRST_FORMAT = "v0_2_0_37d08071"
"""The store of the first build of 0.2.0, after which the initial migration was edited."""
_FIRST_FORMAT_EDITS = {
    '"work_key"': '"deduplication_key"',
    '"kept_until"': '"key_expires_at"',
    'sa.Column("is_overtaken"': 'sa.Column("key_taken_by", types.uuid),\n            sa.Column("is_overtaken"',
}
_FIRST_FORMAT_CHECKSUM = "782c4867bd33a04c921e949c1611a119fc956afed92b74916d2c37c4e2b1382d"
"""The checksum of that build's migration, which the edits must reproduce."""


@asynccontextmanager
async def load_store(name: str, server: str | None, directory: Path) -> AsyncGenerator[str]:
    """Yield the URL of a store that has yet to be upgraded, on a server or in a SQLite file."""
    path = directory / "store.db"
    with closing(sqlite3.connect(":memory:")) as dump, closing(sqlite3.connect(path)) as file:
        dump.executescript(STORES[name].read_text(encoding="utf-8"))
        dump.backup(file)
        if server is None:
            file.close()
            yield f"sqlite:///{path}"
            return
        [(revision,)] = dump.execute(f"SELECT version_num FROM {VERSION_TABLE}")
        url = await create_database(server, is_migrated=False)
        try:
            with pytest.MonkeyPatch.context() as patch:
                if name == FIRST_FORMAT:
                    patch.setattr("actorjobs._store.sql.migrate.MIGRATIONS", _restore_first_migration(directory))
                await call(url, lambda connection: upgrade(connection, revision))
            await call(url, lambda connection: _copy_rows(dump, connection))
            yield url
        finally:
            await drop_database(server, url)


def _restore_first_migration(directory: Path) -> Path:
    name = "versions/20270102_initial.py"
    source = (MIGRATIONS / name).read_text(encoding="utf-8")
    for old, new in _FIRST_FORMAT_EDITS.items():
        source = source.replace(old, new)
    assert sha256(source.encode()).hexdigest() == _FIRST_FORMAT_CHECKSUM
    (directory / "versions").mkdir()
    (directory / name).write_text(source, encoding="utf-8")
    return directory


def _copy_rows(dump: sqlite3.Connection, connection: sa.Connection) -> None:
    metadata = sa.MetaData()
    metadata.reflect(connection)
    for table in metadata.sorted_tables:
        # The server generates serial IDs again, so that its sequences continue after them.
        columns = [column for column in table.columns if column is not table.autoincrement_column]
        names = ", ".join(f'"{column.name}"' for column in columns)
        rows = [
            {column.name: _convert(value, column.type) for column, value in zip(columns, row, strict=True)}
            for row in dump.execute(f"SELECT {names} FROM {table.name} ORDER BY rowid")
        ]
        connection.execute(sa.delete(table))
        if rows:
            connection.execute(sa.insert(table), rows)


def _convert(value: Any, type_: object) -> object:
    """Convert a SQLite value for a column of a server."""
    if value is None:
        return None
    if isinstance(type_, sa.Uuid):
        return UUID(bytes=value)
    if isinstance(type_, sa.DateTime):
        at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=value)
        return at if type_.timezone else at.replace(tzinfo=None)
    return value


async def call(url: str, work: Callable[[sa.Connection], T]) -> T:
    """Call `work` in a transaction, without opening a store."""
    if url.startswith("sqlite"):
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as local:
            return work(local)
    async with admin_engine(url, poolclass=sa.NullPool).begin() as connection:
        return await connection.run_sync(work)


async def migrate(url: str) -> None:
    """Upgrade a store, as `actorjobs db upgrade` does."""
    store = await open_store(url, namespace="default", clock=aj.SystemClock())
    try:
        await store.migrate()
    finally:
        await store.close()


async def read_cases(runtime: aj.Runtime) -> dict[str, aj.types.Run]:
    runs = await runtime.runs.list(limit=100)
    cases = {run.meta["case"]: run for run in runs}
    assert len(cases) == len(runs)
    return cases
