"""Shared parts of the benchmarks that run a worker in their own process."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import actorjobs as aj
from benchmarks.harness.servers import drop_database, server_store

CONCURRENCY = 100
CHUNK = 5000
SQLITE = "sqlite"


@aj.job("bench:empty", queue="bench")
async def empty(n: int) -> None: ...


@asynccontextmanager
async def new_store(kind: str) -> AsyncGenerator[str | None]:
    if kind == SQLITE:
        with tempfile.TemporaryDirectory() as directory:
            yield f"sqlite:///{directory}/runs.db"
        return
    store = await server_store(kind)
    yield store
    if store is not None:
        await drop_database(store)


async def wait_until_drained(runtime: aj.Runtime) -> None:
    """Wait until no queue has waiting or running runs."""
    remaining = 1
    while remaining:
        await asyncio.sleep(0.2)
        remaining = sum(queue.waiting + queue.running for queue in await runtime.queues.list())
