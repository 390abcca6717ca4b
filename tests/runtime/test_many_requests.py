"""Tests that concurrent store requests do not starve the worker."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from sqlalchemy import text

import actorjobs as aj

performed: list[int] = []


@aj.job("many:note")
async def record(n: int) -> int:
    performed.append(n)
    return n


async def test_many_requests_leave_the_worker_a_connection(postgres_url: str) -> None:
    async with aj.Runtime(store=f"{postgres_url}?pool_size=6", jobs=[record]) as runtime:
        requests = runtime.store.runs._context.requests
        sleep = text("SELECT pg_sleep(0.2)")
        queries = [requests.read(lambda connection: connection.execute(sleep)) for _ in range(2000)]
        results = asyncio.gather(*queries)
        await asyncio.sleep(0)
        for n in range(20):
            await record.dispatch(n)
        while len(performed) < 20:
            assert runtime.health == {}
            await asyncio.sleep(0.01)
        assert not results.done()
        results.cancel()
        with suppress(asyncio.CancelledError):
            await results
