"""The actorjobs scheduler and worker."""

from __future__ import annotations

import actorjobs as aj
from benchmarks.systems.cron import count, plan, record_tick


@aj.job("bench:tick")
async def tick() -> None:
    record_tick()


schedules = [aj.Schedule(f"tick-{number}", job=tick, cron="* * * * *") for number in range(count)]
runtime = aj.Runtime(
    store=plan.store, broker=plan.broker, jobs=[tick], queues={"default": plan.concurrency}, schedules=schedules
)
