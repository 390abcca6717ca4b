"""`tx=` is refused on a copy of the store, but follows the store when it is restored."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

import actorjobs as aj
from tests.store.backends.postgres.test_pgbouncer import pgbouncer, render_url
from tests.store.databases import admin_engine, create_database, drop_database
from tests.support.ports import free_port

Dispatch = Callable[[str], Awaitable[object]]


@aj.job("copies:mail")
async def mail() -> None: ...


async def in_async_connection(url: str) -> None:
    async with admin_engine(url, poolclass=NullPool).begin() as tx:
        await mail.options(tx=tx).dispatch()


async def in_asyncpg(url: str) -> None:
    tx = await asyncpg.connect(url)
    try:
        async with tx.transaction():
            await mail.options(tx=tx).dispatch()
    finally:
        await tx.close()


async def in_sync_connection(url: str) -> None:
    def dispatch() -> None:
        with create_engine(make_url(url).set(drivername="postgresql+psycopg"), poolclass=NullPool).begin() as tx:
            mail.options(tx=tx).dispatch_sync()

    await asyncio.to_thread(dispatch)


async def in_sync_psycopg(url: str) -> None:
    def dispatch() -> None:
        with psycopg.connect(url) as tx:
            mail.options(tx=tx).dispatch_sync()

    await asyncio.to_thread(dispatch)


KINDS = [in_async_connection, in_asyncpg, in_sync_connection, in_sync_psycopg]


async def execute(url: str, statement: str) -> Any:
    async with admin_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        result = await connection.execute(text(statement))
        return result.scalar() if result.returns_rows else None


async def count_runs(url: str) -> int:
    return int(await execute(url, "SELECT count(*) FROM actorjobs_runs"))


def name_of(url: str) -> str:
    return str(make_url(url).database)


@pytest.fixture
async def databases(postgres_server: str) -> AsyncIterator[tuple[str, str]]:
    """Yield the URLs of a store and of its copy, which also has the same OIDs."""
    original = await create_database(postgres_server)
    await execute(postgres_server, f"CREATE DATABASE {name_of(original)}_copy TEMPLATE {name_of(original)}")
    yield original, f"{original}_copy"
    for url in (original, f"{original}_copy"):
        await drop_database(postgres_server, url)


async def test_transaction_on_a_copy_is_refused(databases: tuple[str, str]) -> None:
    original, copy = databases
    async with aj.Runtime(store=copy, jobs=[mail]).client():
        for dispatch in KINDS:
            message = f"database \\('{name_of(copy)}'.* \\('{name_of(original)}'.* idempotency key instead of tx="
            with pytest.raises(aj.InvalidOption, match=message) as raised:
                await dispatch(original)
            assert raised.type is aj.InvalidOption
            await dispatch(copy)
    assert (await count_runs(original), await count_runs(copy)) == (0, len(KINDS))


async def test_verified_engine_that_connects_to_a_copy_is_refused(databases: tuple[str, str]) -> None:
    urls = [*reversed(databases)]
    engine = create_async_engine(
        "postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(urls.pop()), poolclass=NullPool
    )
    async with aj.Runtime(store=databases[0], jobs=[mail]).client():
        async with engine.begin() as tx:
            await mail.options(tx=tx).dispatch()
        async with engine.begin() as tx:
            with pytest.raises(aj.InvalidOption, match="another database"):
                await mail.options(tx=tx).dispatch()
    assert await count_runs(databases[1]) == 0


@pytest.mark.quick_everywhere
async def test_transaction_on_a_copy_is_refused_on_mysql(mariadb_server: str) -> None:
    original, copy = [await create_database(mariadb_server) for _ in range(2)]
    try:
        await execute(
            copy, f"UPDATE actorjobs_identity SET id = (SELECT id FROM {name_of(original)}.actorjobs_identity)"
        )
        async with aj.Runtime(store=copy, jobs=[mail]).client():
            with pytest.raises(aj.InvalidOption, match=f"'{name_of(copy)}'.*'{name_of(original)}'"):
                await in_async_connection(original)
            await in_async_connection(copy)
        assert (await count_runs(original), await count_runs(copy)) == (0, 1)
    finally:
        for url in (original, copy):
            await drop_database(mariadb_server, url)


async def test_identity_is_read_again_before_refusing(databases: tuple[str, str]) -> None:
    store, _ = databases
    async with aj.Runtime(store=store, jobs=[mail]).client():
        for dispatch in KINDS:
            await execute(store, f"UPDATE actorjobs_identity SET id = '{dispatch.__name__}'")  # As a restore may.
            await dispatch(store)
    assert await count_runs(store) == len(KINDS)


@pytest.mark.parametrize("failure", ["outage", "missing tables"])
async def test_failure_to_read_the_identity_is_an_outage(
    postgres_server: str, databases: tuple[str, str], failure: str
) -> None:
    original, copy = databases
    async with aj.Runtime(store=copy, jobs=[mail]).client():
        if failure == "outage":
            await execute(postgres_server, f"ALTER DATABASE {name_of(copy)} ALLOW_CONNECTIONS false")
            sessions = f"pg_stat_activity WHERE datname = '{name_of(copy)}'"
            await execute(postgres_server, f"SELECT pg_terminate_backend(pid, 60000) FROM {sessions}")
        else:
            await execute(copy, "DROP TABLE actorjobs_identity")
        for dispatch in KINDS:
            with pytest.raises(aj.StoreUnavailable):
                await dispatch(original)
    assert await count_runs(original) == 0


async def test_alias_of_a_pooler_follows_the_store_to_a_database_with_another_name(
    pgbouncer_command: list[str], databases: tuple[str, str], tmp_path: Path
) -> None:
    original, copy = databases
    port = free_port()
    alias = render_url(make_url(original).set(host="127.0.0.1", port=port, database="alias"))
    async with AsyncExitStack() as stack:
        with pgbouncer(pgbouncer_command, make_url(original), tmp_path, listen_port=port):
            await stack.enter_async_context(aj.Runtime(store=alias, jobs=[mail]).client())
            await in_asyncpg(original)
            await in_async_connection(alias)
        with pgbouncer(pgbouncer_command, make_url(copy), tmp_path, listen_port=port):
            await in_async_connection(alias)
            await in_asyncpg(copy)
            with pytest.raises(aj.InvalidOption, match="another database"):
                await in_asyncpg(original)
    assert (await count_runs(original), await count_runs(copy)) == (2, 2)
