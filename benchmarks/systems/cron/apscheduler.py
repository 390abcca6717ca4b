"""APScheduler in a single process, with in-memory schedules and no broker or store."""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import Any

from benchmarks.systems.cron import count, record_tick


async def tick() -> None:
    record_tick()


async def main() -> None:
    scheduler: Any = import_module("apscheduler.schedulers.asyncio").AsyncIOScheduler(timezone="UTC")
    for _ in range(count):
        scheduler.add_job(tick, "cron", minute="*", misfire_grace_time=None)
    scheduler.start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
