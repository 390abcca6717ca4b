"""What goes on while very many runs are changed at once.

    python -m benchmarks.scale.bulk [--runs 100000] [--systems sqlite postgresql]

A process dispatches and performs empty runs: alone, while it cancels so many waiting ones, and alone again, because a
store gets slower as it fills.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from typing import Any

import actorjobs as aj
from actorjobs._cli.worker.process import run_on_uvloop
from benchmarks.features.batches import CHUNK, SQLITE, empty, new_store
from benchmarks.harness.command import at_least_one, parse
from benchmarks.systems import MARIADB, POSTGRESQL

TOGETHER = 50
ALONE_SECONDS = 6
LATER = empty.options(queue="later", delay=3600)


async def work(until: asyncio.Event) -> list[float]:
    """Dispatch groups until then. Returns the seconds that each took."""
    taken: list[float] = []
    while not until.is_set():
        began = time.perf_counter()
        await asyncio.gather(*(empty.dispatch(number) for number in range(TOGETHER)))
        taken.append(time.perf_counter() - began)
    return taken


async def beside(change: asyncio.Task[Any]) -> tuple[float, float, float]:
    """While `change` runs: the seconds it takes, dispatches a second, and the longest time that a group took."""
    began, over = time.perf_counter(), asyncio.Event()
    change.add_done_callback(lambda _: over.set())
    taken = await work(over)
    seconds = time.perf_counter() - began
    return seconds, TOGETHER * len(taken) / seconds, max(taken)


async def measure(system: str, runs: int) -> None:
    async with new_store(system) as store:
        if store is None:
            print(f"{system}: skipped, there is no server")
            return
        runtime = aj.Runtime(store=store, jobs=[empty], queues={"bench": TOGETHER, "later": 1})
        async with runtime:
            for low in range(0, runs, CHUNK):
                await runtime.dispatch_many([LATER.envelope(n) for n in range(low, min(low + CHUNK, runs))])
            _, alone, longest = await beside(asyncio.create_task(asyncio.sleep(ALONE_SECONDS)))
            slowest = f"the slowest {TOGETHER} in {1000 * longest:.0f} ms"
            print(f"{system}: {alone:,.0f} dispatches/s alone, {slowest}", flush=True)
            seconds, rate, longest = await beside(asyncio.create_task(runtime.runs.cancel_many(queue="later")))
            _, after, _ = await beside(asyncio.create_task(asyncio.sleep(ALONE_SECONDS)))
            print(f"{system}: {after:,.0f} dispatches/s alone again", flush=True)
            print(
                f"{system}: {runs:,} canceled in {seconds:.0f} s; beside it {rate:,.0f} dispatches/s "
                f"({2 * rate / (alone + after):.0%}), the slowest {TOGETHER} in {1000 * longest:.0f} ms",
                flush=True,
            )


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=at_least_one, default=100_000)
    names = (SQLITE, POSTGRESQL, MARIADB)
    parser.add_argument("--systems", nargs="+", choices=names, default=[SQLITE, POSTGRESQL])
    asked = parse(parser)
    for system in asked.systems:
        await measure(system, asked.runs)


if __name__ == "__main__":
    run_on_uvloop(main())
