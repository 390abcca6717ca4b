"""A worker keeps its prepared statements for a long time, so they must survive a migration."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import Connection, text

import actorjobs as aj
from actorjobs._support.clock import SystemClock
from tests.store.databases import admin_engine, create_database, drop_database, opening
from tests.support.waiting import TIMEOUT_SECONDS

performed: list[int] = []


@aj.job("migration:record", retries=0)
async def record(number: int) -> int:
    performed.append(number)
    return number


@pytest.mark.long
@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE actorjobs_runs ADD COLUMN region text",
        "CREATE INDEX actorjobs_runs_new ON actorjobs_runs (job, inserted_at)",
        "REINDEX TABLE actorjobs_runs",
        "ALTER TABLE actorjobs_runs ALTER COLUMN job TYPE text, ALTER COLUMN state TYPE text",
    ],
    ids=["column", "index", "reindex", "result type"],
)
async def test_runs_continue_after_a_schema_change(postgres_server: str, change: str) -> None:
    async def perform(numbers: range) -> None:
        for number in numbers:  # The server switches to a generic plan after five executions.
            assert await (await client.dispatch(record.envelope(number))).result() == number

    performed.clear()
    url = await create_database(postgres_server)
    admin = admin_engine(url)
    try:
        async with (
            asyncio.timeout(TIMEOUT_SECONDS),
            aj.Runtime(store=url, jobs=[record]),
            aj.Runtime(store=url, jobs=[record]).client() as client,
        ):
            await perform(range(10))
            async with admin.begin() as connection:
                await connection.execute(text(change))
            await perform(range(10, 20))
    finally:
        await admin.dispose()
        await drop_database(postgres_server, url)
    assert performed == list(range(20))


async def test_unsupported_feature_is_not_retried(postgres_url: str) -> None:
    """It has the same SQLSTATE as a statement that a migration has invalidated."""
    attempts: list[Connection] = []

    def lock_aggregate(connection: Connection) -> None:
        attempts.append(connection)
        connection.exec_driver_sql("SELECT count(*) FROM actorjobs_runs FOR UPDATE")

    async with opening(postgres_url) as open_store:
        store = await open_store("default", SystemClock())
        with pytest.raises(aj.errors.StoreUnavailable, match="aggregate"):
            await store._context.database.read(lock_aggregate)
    assert len(attempts) == 1
