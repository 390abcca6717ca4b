"""What schedules cost a worker that has nothing to do, and how late runs start if many schedules tick at once.

    python -m benchmarks.features.schedules [--idle 10000] [--together 1000] [--seconds 15]

One worker, in this process, on a SQLite file and on the server at ACTORJOBS_TEST_POSTGRES_URL. It needs a quiet
machine: the load is printed first.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from datetime import datetime

import actorjobs as aj
from actorjobs._cli.worker.process import run_on_uvloop
from benchmarks.harness.command import at_least_one, parse, positive
from benchmarks.harness.servers import drop_database, server_store
from benchmarks.systems import POSTGRESQL

ROUNDS = 3
EVERY_SECONDS = 10

late: list[float] = []


@aj.job("bench:tick")
async def tick(ctx: aj.JobContext, number: int = 0) -> None:
    late.append(time.time() - datetime.fromisoformat(ctx.meta["tick"]).timestamp())


async def idle(store: str, count: int, seconds: float) -> float:
    """Percent of a core that a worker takes while none of so many schedules is due."""
    schedules = [aj.Schedule(f"idle-{number}", job=tick, cron="0 0 1 1 *") for number in range(count)]
    async with aj.Runtime(store=store, jobs=[tick], schedules=schedules):
        await asyncio.sleep(3)
        began, cpu = time.monotonic(), time.process_time()
        await asyncio.sleep(seconds)
        return 100 * (time.process_time() - cpu) / (time.monotonic() - began)


async def together(store: str, count: int) -> list[list[float]]:
    """For each round, the milliseconds from the tick to the start of each run, sorted."""
    schedules = [
        aj.Schedule(f"tick-{number}", job=tick, payload={"number": number}, every=EVERY_SECONDS)
        for number in range(count)
    ]
    rounds: list[list[float]] = []
    async with aj.Runtime(store=store, jobs=[tick], queues={"default": count}, schedules=schedules):
        for _ in range(ROUNDS):
            late.clear()
            while len(late) < count:
                await asyncio.sleep(0.5)
            rounds.append(sorted(1000 * seconds for seconds in late))
    return rounds


async def measure(name: str, store: str, given: argparse.Namespace) -> None:
    for count in (0, given.idle):
        print(f"{name:10} idle with {count:6,} schedules: {await idle(store, count, given.seconds):5.2f} % of a core")
    for found in await together(store, given.together):
        half, last = statistics.median(found), found[-1]
        print(f"{name:10} {given.together:,} ticks at once: half start within {half:.0f} ms, all within {last:.0f} ms")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--idle", type=at_least_one, default=10_000)
    parser.add_argument("--together", type=at_least_one, default=1000)
    parser.add_argument("--seconds", type=positive, default=15)
    given = parse(parser)
    print(f"load: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    with tempfile.TemporaryDirectory() as folder:
        await measure("SQLite", f"sqlite:///{folder}/runs.db", given)
    server = await server_store(POSTGRESQL)
    if server is None:
        print("PostgreSQL is left out: ACTORJOBS_TEST_POSTGRES_URL is not set")
        return
    try:
        await measure("PostgreSQL", server, given)
    finally:
        await drop_database(server)


if __name__ == "__main__":
    run_on_uvloop(main())
