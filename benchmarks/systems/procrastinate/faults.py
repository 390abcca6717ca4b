"""Fault adapter for Procrastinate on PostgreSQL, with psycopg.

Procrastinate recovers a dead worker's jobs only if a periodic task retries them:
https://procrastinate.readthedocs.io/en/stable/howto/production/retry_stalled_jobs.html
The guide runs that task every 10 minutes. Here it runs every 10 seconds.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

from benchmarks.faults import evidence
from benchmarks.faults.presets import Config, Send
from benchmarks.systems.procrastinate import create_app

config = Config.current()
app = create_app(config.database)
work: Any = app.task(name="work", retry=config.options["retry"])(evidence.perform)


async def _recover(timestamp: int) -> None:
    for job in await app.job_manager.get_stalled_jobs():
        await app.job_manager.retry_job(job)


app.periodic(cron=config.options["retry_stalled_jobs_cron"])(
    app.task(name="recover", queueing_lock="recover")(_recover)
)


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        yield lambda job, seconds: work.defer_async(job=job, seconds=seconds)
