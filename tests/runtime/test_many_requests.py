"""Any number of callers may ask the store at once. They wait for each other, and the worker goes on."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from sqlalchemy import text

import actorjobs as aj

performed: list[int] = []


@aj.job("many:note")
async def note(n: int) -> int:
    performed.append(n)
    return n


async def test_many_requests_leave_the_worker_a_connection(postgres_url: str) -> None:
    async with aj.Runtime(store=f"{postgres_url}?pool_size=6", jobs=[note]) as runtime:
        requests = runtime.store.runs._context.requests
        sleep = text("SELECT pg_sleep(0.2)")
        asked = [requests.read(lambda connection: connection.execute(sleep)) for _ in range(2000)]
        answers = asyncio.gather(*asked)
        await asyncio.sleep(0)
        for n in range(20):
            await note.dispatch(n)
        while len(performed) < 20:
            assert runtime.health == {}
            await asyncio.sleep(0.01)
        assert not answers.done()
        answers.cancel()
        with suppress(asyncio.CancelledError):
            await answers
