"""A worker whose write privileges are revoked while runs are in flight."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import pytest

import actorjobs as aj
from tests.store.databases import create_database, drop_database


@pytest.fixture
async def dedicated_postgres_url(postgres_server: str) -> AsyncIterator[str]:
    url = await create_database(postgres_server)
    yield url
    await drop_database(postgres_server, url)


async def _set_results_writable(url: str, *, writable: bool) -> None:
    """Simulate a revoked privilege with a trigger, because the test user owns the table."""
    connection: Any = await asyncpg.connect(url)
    try:
        if writable:
            await connection.execute("DROP TRIGGER IF EXISTS deny_settle ON actorjobs_runs")
            return
        await connection.execute(
            "CREATE OR REPLACE FUNCTION deny() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN RAISE EXCEPTION 'permission denied' USING ERRCODE = '42501'; END $$"
        )
        await connection.execute(
            "CREATE TRIGGER deny_settle BEFORE UPDATE OF result ON actorjobs_runs FOR EACH ROW EXECUTE FUNCTION deny()"
        )
    finally:
        await connection.close()


@pytest.mark.parametrize("restored", [True, False])
async def test_settlement_waits_for_restored_privileges_until_shutdown(
    dedicated_postgres_url: str, restored: bool
) -> None:
    started = asyncio.Event()
    may_finish = asyncio.Event()

    @aj.job("privileges:waits")
    async def waits() -> str:
        started.set()
        await may_finish.wait()
        return "done"

    runtime = aj.Runtime(store=dedicated_postgres_url, jobs=[waits], grace=0.5)
    async with runtime:
        run = await waits.dispatch()
        await started.wait()
        await _set_results_writable(dedicated_postgres_url, writable=False)
        may_finish.set()
        while "permission denied" not in str(runtime.health):
            await asyncio.sleep(0.01)
        if restored:
            await _set_results_writable(dedicated_postgres_url, writable=True)
            assert await run.result(timeout=60) == "done"
    await _set_results_writable(dedicated_postgres_url, writable=True)
    if not restored:
        async with runtime:
            assert await run.result(timeout=60) == "done"
            outcomes = [attempt.outcome for attempt in await runtime.runs.attempts(run.id)]
        assert outcomes == [aj.types.Outcome.LOST, aj.types.Outcome.SUCCEEDED]
