"""Fault adapter for actorjobs on PostgreSQL and RabbitMQ."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import actorjobs as aj
from benchmarks.faults import evidence
from benchmarks.faults.presets import SLOTS, Config, Send
from benchmarks.systems.actorjobs import migrate

config = Config.current()


@aj.job("work")
async def work_async(job: str, seconds: float) -> None:
    await evidence.perform(job, seconds)


@aj.job("work-sync")
def work_sync(job: str, seconds: float) -> None:
    evidence.perform_blocking(job, seconds)


work = work_sync if config.is_sync else work_async
runtime = aj.Runtime(
    store=config.database,
    broker=config.broker,
    namespace=config.name,
    jobs=[work],
    queues={"default": SLOTS},
    **config.options,
)


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    await migrate(config.database, config.name)
    async with runtime.client():
        yield work.dispatch
