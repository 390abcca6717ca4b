"""Adapter for PgQueuer, whose batch size can be at most half its concurrency."""

from __future__ import annotations

from benchmarks.systems.claims import SLOTS, Scenario
from benchmarks.systems.pgqueuer import asyncpg, database, pgqueuer, plan
from benchmarks.systems.pgqueuer import open_sender as open_sender
from benchmarks.systems.pgqueuer import prepare as prepare


async def work() -> None:
    scenario = Scenario.current()

    async def wait(_job: object) -> None:
        await scenario.perform()

    queuer = pgqueuer.PgQueuer(database.AsyncpgDriver(await asyncpg.connect(plan.database)))
    queuer.entrypoint("wait", concurrency_limit=scenario.concurrency)(wait)
    await queuer.qm.run(batch_size=SLOTS // 2, max_concurrent_tasks=SLOTS)
