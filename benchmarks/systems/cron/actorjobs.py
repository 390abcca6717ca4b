"""actorjobs."""

from __future__ import annotations

import actorjobs as aj
from benchmarks.systems.cron import count, note, plan


@aj.job("bench:tick")
async def tick() -> None:
    note()


schedules = [aj.Schedule(f"tick-{number}", job=tick, cron="* * * * *") for number in range(count)]
runtime = aj.Runtime(
    store=plan.store, broker=plan.broker, jobs=[tick], queues={"default": plan.concurrency}, schedules=schedules
)
