"""Measure the idle cost of schedules, and the lateness when many share a tick.

    python -m benchmarks.features.schedules [--idle 10000] [--together 1000] [--seconds 15]

One worker runs in this process, on a SQLite file and on the server at
ACTORJOBS_TEST_POSTGRES_URL. Use an idle machine. The load average is printed first.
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
from benchmarks.harness.command import parse, positive_float, positive_int
from benchmarks.harness.servers import drop_database, server_store
from benchmarks.systems import POSTGRESQL

ROUNDS = 3
EVERY_SECONDS = 10

late: list[float] = []


@aj.job("bench:tick")
async def tick(ctx: aj.JobContext, number: int = 0) -> None:
    late.append(time.time() - datetime.fromisoformat(ctx.meta["tick"]).timestamp())


async def idle(store: str, count: int, seconds: float) -> float:
    """Return the worker's CPU use, in percent of a core, while no schedule is due."""
    schedules = [aj.Schedule(f"idle-{number}", job=tick, cron="0 0 1 1 *") for number in range(count)]
    async with aj.Runtime(store=store, jobs=[tick], schedules=schedules):
        await asyncio.sleep(3)
        started_at = time.monotonic()
        cpu = time.process_time()
        await asyncio.sleep(seconds)
        return 100 * (time.process_time() - cpu) / (time.monotonic() - started_at)


async def together(store: str, count: int) -> list[list[float]]:
    """Return the sorted milliseconds from tick to start, for each round."""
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


async def measure(name: str, store: str, args: argparse.Namespace) -> None:
    for count in (0, args.idle):
        print(f"{name:10} idle with {count:6,} schedules: {await idle(store, count, args.seconds):5.2f} % of a core")
    for lateness in await together(store, args.together):
        median = statistics.median(lateness)
        maximum = lateness[-1]
        print(f"{name:10} {args.together:,} simultaneous ticks: median {median:.0f} ms, max {maximum:.0f} ms")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--idle", type=positive_int, default=10_000)
    parser.add_argument("--together", type=positive_int, default=1000)
    parser.add_argument("--seconds", type=positive_float, default=15)
    args = parse(parser)
    print(f"load: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    with tempfile.TemporaryDirectory() as directory:
        await measure("SQLite", f"sqlite:///{directory}/runs.db", args)
    server = await server_store(POSTGRESQL)
    if server is None:
        print("PostgreSQL skipped: ACTORJOBS_TEST_POSTGRES_URL is not set")
        return
    try:
        await measure("PostgreSQL", server, args)
    finally:
        await drop_database(server)


if __name__ == "__main__":
    run_on_uvloop(main())
