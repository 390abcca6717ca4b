"""Create test databases and access them directly, bypassing the store."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import Connection, Dialect, Engine, create_engine, text, update
from sqlalchemy.engine import make_url
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import LRUCache

from actorjobs._store.backends.mysql.database import pop_login_options
from actorjobs._store.schema.tables import metadata, runs, schedules
from actorjobs._store.sql.migrate import upgrade
from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import Clock, SystemClock
from actorjobs.errors import StoreUnavailable
from tests.store.conformance import OpenStore, OpenTransaction
from tests.support.waiting import polling


class _CompiledStatements(LRUCache[Any, Any]):
    """A statement cache keyed by dialect class and server version instead of dialect instance."""

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(self._shared(key), default)

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(self._shared(key), value)

    def _shared(self, key: Any) -> Any:
        return tuple((type(part), part.server_version_info) if isinstance(part, Dialect) else part for part in key)


def share_compiled_statements(patch: pytest.MonkeyPatch) -> None:
    """Share compiled statements between the engines for servers, as the package does for SQLite."""
    compiled = _CompiledStatements(3000)
    init = Engine.__init__

    def init_sharing(self: Engine, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        if self.dialect.name != "sqlite":
            self.update_execution_options(compiled_cache=compiled)

    patch.setattr(Engine, "__init__", init_sharing)


def migrated_file(path: Path) -> Path:
    """Create a migrated SQLite database in a single file, without a write-ahead log."""
    engine = create_engine(f"sqlite:///{path}")
    with engine.begin() as connection:
        upgrade(connection)
    engine.dispose()
    return path


INCOMPATIBLE_SCHEMA_ERROR = r"version 99990101, which no longer supports it. Upgrade the actorjobs package"


def create_incompatible_schema(connection: Connection) -> None:
    """Create tables of a later release that no longer supports this one."""
    upgrade(connection)
    connection.execute(text("UPDATE actorjobs_schema SET version_num = '99990101'"))
    connection.execute(text("UPDATE actorjobs_identity SET oldest_compatible = '99990101'"))


def create_incompatible_file(path: Path) -> str:
    """Create a SQLite store with an incompatible schema, and return its URL."""
    engine = create_engine(f"sqlite:///{path}")
    with engine.begin() as connection:
        connection.execute(text("PRAGMA journal_mode = WAL"))  # As in every store that a runtime has opened.
        create_incompatible_schema(connection)
    engine.dispose()
    return f"sqlite:///{path}"


async def create_database(server: str, *, is_migrated: bool = True) -> str:
    """Create a database on the server and return its URL."""
    name = f"actorjobs_test_{os.getpid()}_{os.urandom(3).hex()}"
    await _execute_on_server(server, f"CREATE DATABASE {name}")
    if is_postgres(server):
        await _execute_on_server(server, f"ALTER DATABASE {name} SET synchronous_commit = off")
    url = make_url(server).set(database=name)
    if is_migrated:
        engine = admin_engine(url.render_as_string(hide_password=False))
        async with engine.begin() as connection:
            await connection.run_sync(upgrade)
        await engine.dispose()
    return url.render_as_string(hide_password=False)


def is_postgres(url: str) -> bool:
    return make_url(url).get_backend_name() in ("postgres", "postgresql")


async def delete_all_rows(url: str) -> None:
    """Delete every row."""
    statements = [f"DELETE FROM {table}" for table in metadata.tables]
    if is_postgres(url):  # Use one round trip, because most tests start with this.
        connection = await asyncpg.connect(url)
        await connection.execute("; ".join(statements))
        await connection.close()
        return
    engine = admin_engine(url)
    async with engine.begin() as connection:
        for statement in statements:
            await connection.execute(text(statement))
    await engine.dispose()


async def drop_database(server: str, url: str) -> None:
    force = "WITH (FORCE)" if is_postgres(server) else ""
    await _execute_on_server(server, f"DROP DATABASE {make_url(url).database} {force}")


async def _execute_on_server(server: str, statement: str) -> None:
    engine = admin_engine(server, isolation_level="AUTOCOMMIT")
    async with engine.connect() as connection:
        await connection.execute(text(statement))
    await engine.dispose()


def admin_engine(url: str, **options: Any) -> AsyncEngine:
    """Create an engine that is independent of any store."""
    driver = "postgresql+asyncpg" if is_postgres(url) else "mysql+asyncmy"
    if not is_postgres(url):
        options["connect_args"] = pop_login_options({}, tls=False) | options.get("connect_args", {})
    return create_async_engine(make_url(url).set(drivername=driver), **options)


@asynccontextmanager
async def opening(url: str) -> AsyncGenerator[OpenStore]:
    """Yield a function that opens stores on one database, and close them on exit."""
    async with AsyncExitStack() as stack:

        async def opened(namespace: str, clock: Clock) -> Store:
            store = await open_store(url, namespace=namespace, clock=clock)
            stack.push_async_callback(store.close)
            await store.open()
            return store

        yield opened


class Stores:
    """A factory for stores that are closed when the test ends."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack

    async def create(self, url: str, *, clock: Clock | None = None, **options: Any) -> Store:
        store = await open_store(url, namespace="default", clock=clock or SystemClock(), **options)
        self._stack.push_async_callback(store.close)
        return store

    async def open(self, url: str, *, clock: Clock | None = None, **options: Any) -> Store:
        store = await self.create(url, clock=clock, **options)
        await store.open()
        return store


def engine_of(store: Store) -> AsyncEngine:
    assert isinstance(store, Store)
    return store.engine


async def write_limit(store: Store, run_id: str, reason: str | None) -> None:
    async with engine_of(store).begin() as connection:
        await connection.execute(
            update(runs).where(runs.c.id == run_id).values(partition_key="" if reason is None else f"5\x1f{reason}")
        )


async def write_schedule(store: Store, name: str, **columns: Any) -> None:
    in_namespace = schedules.c.namespace == store._context.namespace  # pyright: ignore[reportPrivateUsage]
    async with engine_of(store).begin() as connection:
        await connection.execute(update(schedules).where(in_namespace, schedules.c.name == name).values(**columns))


# --- Application transactions ----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class AsyncTransaction:
    tx: AsyncSession | AsyncConnection

    async def commit(self) -> None:
        await self.tx.commit()

    async def rollback(self) -> None:
        await self.tx.rollback()


@dataclass(frozen=True)
class SyncTransaction:
    tx: Session | Connection

    async def commit(self) -> None:
        self.tx.commit()

    async def rollback(self) -> None:
        self.tx.rollback()


Begin = Callable[[], AbstractAsyncContextManager[OpenTransaction]]


def transactions_on(store: Store) -> Mapping[str, Begin]:
    """Return a factory for each kind of transaction that `tx=` accepts on this store.

    No synchronous PostgreSQL driver is installed.
    """
    engine = engine_of(store)
    driver = {"sqlite": "sqlite", "mysql": "mysql+pymysql"}.get(engine.url.get_backend_name())

    @asynccontextmanager
    async def async_session() -> AsyncGenerator[OpenTransaction]:
        async with AsyncSession(engine) as session:
            yield AsyncTransaction(session)

    @asynccontextmanager
    async def async_connection() -> AsyncGenerator[OpenTransaction]:
        async with engine.connect() as connection:
            yield AsyncTransaction(connection)

    @asynccontextmanager
    async def session() -> AsyncGenerator[OpenTransaction]:
        sync_engine = create_engine(engine.url.set(drivername=str(driver)))
        with Session(sync_engine) as session:
            yield SyncTransaction(session)
        sync_engine.dispose()

    @asynccontextmanager
    async def connection() -> AsyncGenerator[OpenTransaction]:
        sync_engine = create_engine(engine.url.set(drivername=str(driver)))
        with sync_engine.connect() as connection:
            yield SyncTransaction(connection)
        sync_engine.dispose()

    kinds: dict[str, Begin] = {"async-session": async_session, "async-connection": async_connection}
    if driver is not None:
        kinds |= {"session": session, "connection": connection}
    return kinds


SECRET = "s3cr3t-w0rd"
"""A password that must not appear in any message."""


async def is_unavailable(stores: Stores, url: str) -> str:
    """Assert that opening the store fails without revealing `SECRET`, and return the message."""
    store = await stores.create(url)
    with pytest.raises(StoreUnavailable) as raised:
        await store.open()
    assert SECRET not in str(raised.value)
    assert SECRET not in repr(store)
    assert SECRET not in store.url
    assert "\n" not in str(raised.value)
    return str(raised.value)


async def query_sessions(connection: AsyncConnection, query: str) -> Sequence[int]:
    """Return the first column of a query on the server's sessions.

    MySQL fails such a query (error 3854) while any session's statement is not valid utf8mb3.
    """
    values: Sequence[int] = ()
    async for _ in polling():
        try:
            values = (await connection.scalars(text(query))).all()
            break
        except OperationalError as error:
            if error.orig is None or error.orig.args[0] != 3854:
                raise
            await asyncio.sleep(0.15)  # InnoDB refreshes its transaction list only after 0.1 s without a read.
    return values


async def kill_connections(admin: AsyncEngine) -> int:
    """Close the other connections to the database, and return their number."""
    async with admin.connect() as connection:
        if admin.dialect.name == "postgresql":
            query = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database()"
            result = await connection.execute(text(f"{query} AND pid <> pg_backend_pid()"))
            return int(result.scalar_one())
        query = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
        ids = await query_sessions(connection, query)
        for connection_id in ids:
            with suppress(Exception):  # The connection may already be closed.
                await connection.execute(text(f"KILL {int(connection_id)}"))
        return len(ids)


@asynccontextmanager
async def lock_runs_table(url: str, *, allow_reads: bool = False) -> AsyncGenerator[None]:
    """Lock the runs table on a server, as a manual `ALTER TABLE` or `CREATE INDEX` does."""
    if is_postgres(url):
        statement = f"LOCK TABLE {runs.name} IN {'SHARE' if allow_reads else 'ACCESS EXCLUSIVE'} MODE"
    else:
        statement = f"LOCK TABLES {runs.name} {'READ' if allow_reads else 'WRITE'}"
    engine = admin_engine(url)
    try:
        async with engine.connect() as connection:
            await connection.execute(text(statement))
            yield
    finally:
        await engine.dispose()
