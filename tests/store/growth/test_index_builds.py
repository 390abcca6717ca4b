"""An upgrade builds its indexes without blocking writes on PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import AsyncEngine

import actorjobs as aj
from actorjobs._store.backends.postgres import database
from actorjobs._store.schema.tables import HEAD
from actorjobs._store.sql.migrate import _run_migrations, upgrade
from tests.compatibility.schemas import build_schema, describe_schema
from tests.store.databases import admin_engine, create_database, drop_database
from tests.store.test_migrations import migrate
from tests.support.waiting import TIMEOUT_SECONDS

WRITE = text("UPDATE actorjobs_runs SET priority = 1")


@pytest.fixture
async def url(postgres_server: str) -> AsyncIterator[str]:
    url = await create_database(postgres_server, is_migrated=False)
    yield url
    await drop_database(postgres_server, url)


async def create_schema(url: str, version: str) -> AsyncEngine:
    engine = admin_engine(url, poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.run_sync(upgrade, version)
    return engine


async def create_schema_without_index(url: str) -> AsyncEngine:
    """Apply the migrations after 0003, whose new columns need a lock, but stop before the index is built."""
    engine = await create_schema(url, "0003")
    async with engine.begin() as connection:
        await connection.run_sync(partial(_run_migrations, "head", defer_indexes=True))
    return engine


async def wait_for_build(engine: AsyncEngine) -> int:
    """Return the ID of the process that builds an index, once it waits for a writer."""
    query = "SELECT pid FROM pg_stat_progress_create_index WHERE datname = current_database() AND lockers_total > 0"
    async with asyncio.timeout(TIMEOUT_SECONDS), engine.connect() as connection:
        while (pid := await connection.scalar(text(query))) is None:
            await connection.rollback()
            await asyncio.sleep(0.05)
    return int(pid)


async def diagnose(url: str) -> list[str]:
    async with aj.Runtime(jobs=[], store=url).client() as runtime:
        return [finding.message for finding in await runtime.diagnose() if finding.check == "indexes"]


@pytest.mark.core
async def test_build_blocks_no_write_and_survives_an_interruption(url: str) -> None:
    engine = await create_schema_without_index(url)
    async with engine.begin() as slow_writer:
        await slow_writer.execute(WRITE)
        upgrading = asyncio.create_task(migrate(url))
        pid = await wait_for_build(engine)
        async with engine.begin() as connection:
            await connection.execute(text("LOCK actorjobs_runs IN ROW EXCLUSIVE MODE NOWAIT"))
            await connection.execute(text(f"SELECT pg_terminate_backend({pid})"))
        with pytest.raises(aj.StoreUnavailable):
            await upgrading
    [message] = await diagnose(url)
    assert "actorjobs_runs_tenant is missing or unfinished" in message
    assert await migrate(url) == HEAD
    assert await diagnose(url) == []


async def test_concurrent_upgrades_build_the_declared_indexes(url: str, postgres_server: str) -> None:
    engine = await create_schema(url, "0001")
    assert await asyncio.gather(*(migrate(url) for _ in range(3))) == [HEAD] * 3
    async with engine.connect() as connection:
        schema = await connection.run_sync(lambda connection: set(describe_schema(connection)))
    assert schema == await build_schema(postgres_server, upgrade)
    assert await diagnose(url) == []


@pytest.mark.long
async def test_build_outlasts_the_statement_timeout(url: str) -> None:
    engine = await create_schema_without_index(url)
    async with engine.begin() as slow_writer:
        await slow_writer.execute(WRITE)
        upgrading = asyncio.create_task(migrate(url))
        await wait_for_build(engine)
        await asyncio.sleep(database.STATEMENT_TIMEOUT_SECONDS + 1)
    assert await upgrading == HEAD
