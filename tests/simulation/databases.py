"""The databases on which scenarios run, including the application's own table."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncGenerator, Coroutine, Generator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from inspect import isawaitable
from typing import Any, TypeVar

import pytest
from sqlalchemy import Connection, make_url, select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.schema.tables import WAITING_IN_HANDLER, metadata, waits
from actorjobs._store.sql.migrate import read_identity, upgrade
from tests.simulation.determinism import run_deterministically
from tests.store.databases import admin_engine
from tests.support.state_changes import check_state_changes, watch_connection

T = TypeVar("T")
Rows = list[tuple[Any, ...]]


class Base(DeclarativeBase): ...


class Row(Base):
    """A row that a handler writes in its own transaction."""

    __tablename__ = "simulated_rows"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]
    part: Mapped[int]


TABLES = (*metadata.tables, Row.__tablename__)


class Sqlite:
    """An in-memory database, whose one connection all runtimes share.

    Transactions cannot interleave, because none of them yields to the event loop.
    """

    url = "sqlite://"

    def __init__(self) -> None:
        self._engine = sqlite._create_engine(make_url(self.url), 0, durable=False)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sqlite3, "connect", partial(sqlite3.connect, cached_statements=2000))
            self._connection = self._engine.connect()
        self._raw: Any = self._connection.connection.driver_connection
        self._connection.begin()
        upgrade(self._connection)
        self._raw.commit()
        watch_connection(self._raw)
        vars(self._engine).update(begin=self._begin)

    @contextmanager
    def _begin(self) -> Generator[Connection]:
        """Begin a transaction in the driver, which is much faster than in SQLAlchemy."""
        self._raw.execute("BEGIN")
        with self._raw:
            yield self._connection

    @property
    def revision(self) -> int:
        """A number that changes with every write."""
        return self._raw.total_changes

    def query(self, statement: str, *parameters: object) -> Rows:
        return list(self._raw.execute(statement, parameters))

    def dump(self) -> dict[str, Rows]:
        return {table: self.query(f"SELECT * FROM {table}") for table in TABLES}

    def load(self, dump: dict[str, Rows]) -> None:
        with self._begin():
            for table in dump:
                self._raw.execute(f"DELETE FROM {table}")
            for table, rows in dump.items():
                if rows:
                    placeholders = ", ".join("?" * len(rows[0]))
                    self._raw.executemany(f"INSERT INTO {table} VALUES ({placeholders})", rows)

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        with self._engine.begin() as connection:
            _reset(connection)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sqlite, "_create_engine", lambda *_, **__: self._engine)
            patch.setattr(sqlite.SqliteDatabase, "close", _skip)
            patch.setattr(
                "actorjobs._store.store.check_schema", lambda database, *_, **__: database.read(read_identity)
            )
            try:
                return run_deterministically(main)
            finally:
                check_state_changes()

    @asynccontextmanager
    async def session(self) -> AsyncGenerator[Session]:
        with Session(self._engine) as session:
            yield session

    def close(self) -> None:
        self._connection.close()
        self._engine.dispose()


class Server:
    """A migrated database on a server. Transactions race, so replays may differ."""

    revision = None

    def __init__(self, url: str) -> None:
        self.url = url

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        return asyncio.run(self._run(main))

    async def _run(self, main: Coroutine[Any, Any, T]) -> T:
        self._engine = admin_engine(self.url)
        try:
            async with self._engine.begin() as connection:
                await connection.run_sync(_reset)
            return await main
        finally:
            await self._engine.dispose()

    def session(self) -> AsyncSession:
        return AsyncSession(self._engine)


Database = Sqlite | Server


async def commit(session: Session | AsyncSession) -> None:
    await _resolve(session.commit())


async def read_parts(database: Database, number: int) -> list[int]:
    async with database.session() as session:
        return sorted(await _resolve(session.scalars(select(Row.part).where(Row.number == number))))


async def read_waiting_run_ids(database: Database) -> list[str]:
    """Return the run of each recorded wait of a handler."""
    async with database.session() as session:
        statement = select(waits.c.run_id).where(waits.c.state == WAITING_IN_HANDLER)
        return sorted(await _resolve(session.scalars(statement)))


async def _resolve(result: Any) -> Any:
    return await result if isawaitable(result) else result


async def _skip(*_args: object, **_kwargs: object) -> None: ...


def _reset(connection: Connection) -> None:
    Base.metadata.create_all(connection)
    for table in TABLES:
        connection.exec_driver_sql(f"DELETE FROM {table}")
