"""Adapter for PgQueuer, whose batch size can be at most half its concurrency."""

from __future__ import annotations

from benchmarks.scale.claims_scenario import SLOTS, Scenario
from benchmarks.systems.pgqueuer import create_worker
from benchmarks.systems.pgqueuer.throughput import open_sender as open_sender
from benchmarks.systems.pgqueuer.throughput import plan
from benchmarks.systems.pgqueuer.throughput import prepare as prepare


async def work() -> None:
    scenario = Scenario.current()

    async def wait(_job: object) -> None:
        await scenario.perform()

    queuer = await create_worker(plan.database)
    queuer.entrypoint("wait", concurrency_limit=scenario.concurrency)(wait)
    await queuer.qm.run(batch_size=SLOTS // 2, max_concurrent_tasks=SLOTS)
