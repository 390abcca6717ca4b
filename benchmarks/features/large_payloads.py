"""Measure how long a 4 MiB payload and result block the event loop.

    python -m benchmarks.features.large_payloads [--rounds 5]

One process dispatches a run, performs it, and reads its result, on a SQLite file and on
the server at ACTORJOBS_TEST_POSTGRES_URL. Use an idle machine. The load average is
printed first.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from typing import Any

from pydantic import BaseModel

import actorjobs as aj
from actorjobs._cli.worker.process import run_on_uvloop
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.servers import drop_database, server_store
from benchmarks.systems import POSTGRESQL

MAX_SIZE = 4 * 1024 * 1024
TICK_SECONDS = 0.001


class Item(BaseModel):
    id: int
    name: str


@aj.job("bench:text", max_size=MAX_SIZE)
async def echo_text(text: str) -> str:
    return text


@aj.job("bench:items", max_size=MAX_SIZE)
async def echo_items(items: list[Item]) -> list[Item]:
    return items


async def measure_run(job: Any, value: object) -> tuple[float, float]:
    """Return the longest event loop block and the CPU time of one run, in seconds."""

    async def perform() -> None:
        await (await job.dispatch(value)).result(timeout=300)

    longest = 0.0
    cpu = time.process_time()
    task = asyncio.create_task(perform())
    while not task.done():
        started_at = time.perf_counter()
        await asyncio.sleep(TICK_SECONDS)
        longest = max(longest, time.perf_counter() - started_at - TICK_SECONDS)
    await task
    return longest, time.process_time() - cpu


async def measure(name: str, store: str, rounds: int) -> None:
    item = Item(id=100_000, name="item")
    items = [item.model_copy() for _ in range((MAX_SIZE - 100) // (len(item.model_dump_json()) + 1))]
    cases = {"one string": (echo_text, "x" * (MAX_SIZE - 100)), f"{len(items):,} objects": (echo_items, items)}
    async with aj.Runtime(store=store, jobs=[echo_text, echo_items]):
        await measure_run(echo_text, "warm-up")
        for label, (job, value) in cases.items():
            samples = [await measure_run(job, value) for _ in range(rounds)]
            block, cpu = (1000 * statistics.median(values) for values in zip(*samples, strict=True))
            print(f"{name:10} {label:16} longest block {block:5.0f} ms, CPU time {cpu:5.0f} ms")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=positive_int, default=5)
    args = parse(parser)
    print(f"load: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    with tempfile.TemporaryDirectory() as directory:
        await measure("SQLite", f"sqlite:///{directory}/runs.db", args.rounds)
    server = await server_store(POSTGRESQL)
    if server is None:
        print("PostgreSQL skipped: ACTORJOBS_TEST_POSTGRES_URL is not set")
        return
    try:
        await measure("PostgreSQL", server, args.rounds)
    finally:
        await drop_database(server)


if __name__ == "__main__":
    run_on_uvloop(main())
