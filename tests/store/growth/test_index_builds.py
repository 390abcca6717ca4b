"""An upgrade builds its indexes without blocking writes on PostgreSQL."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import AsyncEngine

import actorjobs as aj
from actorjobs._store.backends.postgres import database
from actorjobs._store.schema.tables import HEAD
from actorjobs._store.sql.migrate import current_version, upgrade
from tests.project.compatibility.next_release import NEXT, build_next_release
from tests.project.compatibility.schemas import build_schema, describe_schema
from tests.store.databases import admin_engine, create_database, drop_database
from tests.store.schema.test_migrations import migrate
from tests.support.waiting import TIMEOUT_SECONDS

WRITE = text("UPDATE actorjobs_runs SET priority = 1")


@pytest.fixture
async def url(postgres_server: str) -> AsyncIterator[str]:
    url = await create_database(postgres_server)
    yield url
    await drop_database(postgres_server, url)


async def drop_indexes(url: str, names: str = "actorjobs_runs_tenant") -> AsyncEngine:
    """Leave the schema as it is after a migration has committed, and before its indexes are built."""
    engine = admin_engine(url, poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.execute(text(f"DROP INDEX {names}"))
    return engine


async def wait_for_build(engine: AsyncEngine) -> int:
    """Return the ID of the process that builds an index, once it waits for a transaction."""
    query = "SELECT pid FROM pg_stat_progress_create_index WHERE datname = current_database() AND lockers_total > 0"
    async with asyncio.timeout(TIMEOUT_SECONDS), engine.connect() as connection:
        while (pid := await connection.scalar(text(query))) is None:
            await connection.rollback()
            await asyncio.sleep(0.05)
    return int(pid)


async def diagnose(url: str) -> list[str]:
    async with aj.Runtime(jobs=[], store=url).client() as runtime:
        return [finding.message for finding in await runtime.diagnose() if finding.check == "indexes"]


async def test_index_of_a_migration_is_built_after_the_commit(url: str, tmp_path: Path) -> None:
    engine = admin_engine(url, poolclass=NullPool, isolation_level="REPEATABLE READ")
    command = [sys.executable, "-m", "actorjobs", "db", "upgrade", "--store", url]
    environment = os.environ | {"PYTHONPATH": str(build_next_release(tmp_path))}
    async with engine.begin() as slow_reader:
        await slow_reader.execute(text("SELECT 1"))  # This snapshot delays only a concurrent build.
        upgrading = asyncio.create_task(asyncio.to_thread(subprocess.call, command, cwd=tmp_path, env=environment))
        await wait_for_build(engine)
        async with engine.begin() as connection:
            await connection.execute(text("LOCK actorjobs_runs IN ROW EXCLUSIVE MODE NOWAIT"))
            assert await connection.run_sync(current_version) == NEXT
    assert await upgrading == 0
    async with engine.connect() as connection:
        query = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'actorjobs_runs_region'::regclass"
        assert await connection.scalar(text(query))


@pytest.mark.quick_everywhere
async def test_build_blocks_no_write_and_survives_an_interruption(url: str) -> None:
    engine = await drop_indexes(url)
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
    engine = await drop_indexes(url, "actorjobs_runs_position, actorjobs_runs_tenant")
    assert await asyncio.gather(*(migrate(url) for _ in range(3))) == [HEAD] * 3
    async with engine.connect() as connection:
        schema = await connection.run_sync(lambda connection: set(describe_schema(connection)))
    assert schema == await build_schema(postgres_server, upgrade)
    assert await diagnose(url) == []


@pytest.mark.long
async def test_build_outlasts_the_statement_timeout(url: str) -> None:
    engine = await drop_indexes(url)
    async with engine.begin() as slow_writer:
        await slow_writer.execute(WRITE)
        upgrading = asyncio.create_task(migrate(url))
        await wait_for_build(engine)
        await asyncio.sleep(database.STATEMENT_TIMEOUT_SECONDS + 1)
    assert await upgrading == HEAD
