"""Measure how a large bulk operation affects other work.

    python -m benchmarks.scale.bulk [--runs 100000] [--systems sqlite postgresql]

One process dispatches and performs empty runs before, during and after canceling
`--runs` waiting runs. The baseline is measured twice, because a store slows down as it
fills. Before that, it measures the CPU time of canceling runs with no other work.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from typing import Any

import actorjobs as aj
from actorjobs._cli.worker.process import run_on_uvloop
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.embedded import CHUNK, SQLITE, empty, new_store
from benchmarks.systems import MARIADB, POSTGRESQL

CONCURRENCY = 50
BASELINE_SECONDS = 6
CPU_RUNS = 5000
LATER = empty.options(queue="later", delay=3600)


async def work(stop: asyncio.Event) -> list[float]:
    """Dispatch groups of runs until `stop` is set, and return each group's seconds."""
    durations: list[float] = []
    while not stop.is_set():
        started_at = time.perf_counter()
        await asyncio.gather(*(empty.dispatch(number) for number in range(CONCURRENCY)))
        durations.append(time.perf_counter() - started_at)
    return durations


async def dispatch_during(operation: asyncio.Task[Any]) -> tuple[float, float, float]:
    """Return the operation's seconds, the dispatch rate and the slowest group's seconds."""
    started_at = time.perf_counter()
    finished = asyncio.Event()
    operation.add_done_callback(lambda _: finished.set())
    durations = await work(finished)
    seconds = time.perf_counter() - started_at
    return seconds, CONCURRENCY * len(durations) / seconds, max(durations)


async def measure(system: str, runs: int) -> None:
    async with new_store(system) as store:
        if store is None:
            print(f"{system}: skipped, no server is configured")
            return
        runtime = aj.Runtime(store=store, jobs=[empty], queues={"bench": CONCURRENCY, "later": 1})
        async with runtime:
            await runtime.dispatch_many([LATER.envelope(n) for n in range(CPU_RUNS)])
            started_at = time.process_time()
            await runtime.runs.cancel_many(queue="later")
            print(f"{system}: {1e6 * (time.process_time() - started_at) / CPU_RUNS:.0f} µs of CPU per canceled run")
            for low in range(0, runs, CHUNK):
                await runtime.dispatch_many([LATER.envelope(n) for n in range(low, min(low + CHUNK, runs))])
            _, before, longest = await dispatch_during(asyncio.create_task(asyncio.sleep(BASELINE_SECONDS)))
            slowest = f"slowest group of {CONCURRENCY}: {1000 * longest:.0f} ms"
            print(f"{system}: {before:,.0f} dispatches/s before, {slowest}", flush=True)
            seconds, rate, longest = await dispatch_during(asyncio.create_task(runtime.runs.cancel_many(queue="later")))
            _, after, _ = await dispatch_during(asyncio.create_task(asyncio.sleep(BASELINE_SECONDS)))
            print(f"{system}: {after:,.0f} dispatches/s after", flush=True)
            print(
                f"{system}: {runs:,} canceled in {seconds:.0f} s; {rate:,.0f} dispatches/s meanwhile "
                f"({2 * rate / (before + after):.0%}), slowest group of {CONCURRENCY}: {1000 * longest:.0f} ms",
                flush=True,
            )


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=positive_int, default=100_000)
    names = (SQLITE, POSTGRESQL, MARIADB)
    parser.add_argument("--systems", nargs="+", choices=names, default=[SQLITE, POSTGRESQL])
    args = parse(parser)
    for system in args.systems:
        await measure(system, args.runs)


if __name__ == "__main__":
    run_on_uvloop(main())
