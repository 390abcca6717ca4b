"""Fault adapter for PgQueuer on PostgreSQL, with asyncpg.

As in its deployment guide, a worker has one connection, stops if its listener fails,
and is restarted: https://github.com/janbjorge/pgqueuer/blob/main/docs/guides/deployment.md
The heartbeat timeout keeps its default of 30 seconds. `pgqueuer.run` is the documented
equivalent of `pgq run`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.faults import evidence
from benchmarks.faults.presets import Config, Send
from benchmarks.systems.pgqueuer import create_worker, open_pool

config = Config.current()


async def _work(job: Any) -> None:
    await evidence.perform(*json.loads(job.payload))


@asynccontextmanager
async def _open_queuer() -> AsyncGenerator[Any]:
    queuer = await create_worker(config.database)
    queuer.entrypoint("work")(_work)
    yield queuer


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    async with open_pool(config.database, min_size=1) as queries:
        await queries.install()
        yield lambda job, seconds: queries.enqueue("work", json.dumps([job, seconds]).encode())


if __name__ == "__main__":
    asyncio.run(import_module("pgqueuer").run(_open_queuer, **config.options))
