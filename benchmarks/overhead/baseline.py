"""Measure the upper bound for the throughput of the `io` workload.

    python -m benchmarks.overhead.baseline [--concurrency 100] [--wait 0.01] [--runs 20000]

Concurrent tasks in one process sleep and then block the event loop for a few
microseconds, with no broker, database or job library. The result shows how much of the
ideal rate remains after timer overhead and that work.
"""

from __future__ import annotations

import argparse
import asyncio
import time

from actorjobs._cli.worker.process import run_on_uvloop
from benchmarks.harness.command import parse, positive_float, positive_int

WORK_MICROSECONDS = (0, 15, 30, 60)


async def measure_rate(concurrency: int, wait: float, runs: int, work: float) -> float:
    """Return the runs per second. `wait` and `work` are in seconds per run."""
    remaining = runs

    async def run_slot() -> None:
        nonlocal remaining
        while remaining > 0:
            remaining -= 1
            await asyncio.create_task(asyncio.sleep(wait))
            _busy_wait(work)

    started_at = time.perf_counter()
    await asyncio.gather(*(run_slot() for _ in range(concurrency)))
    return runs / (time.perf_counter() - started_at)


def _busy_wait(seconds: float) -> None:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.overhead.baseline", description="Measure the io baseline."
    )
    parser.add_argument("--concurrency", type=positive_int, default=100)
    parser.add_argument("--wait", type=positive_float, default=0.01, help="seconds that a job waits")
    parser.add_argument("--runs", type=positive_int, default=20_000)
    args = parse(parser)
    for microseconds in WORK_MICROSECONDS:
        rate = run_on_uvloop(measure_rate(args.concurrency, args.wait, args.runs, microseconds / 1e6))
        ideal = rate * args.wait / args.concurrency
        print(f"{microseconds:3} us of work per run: {rate:7,.0f}/s, {ideal:.0%} of the ideal")


if __name__ == "__main__":
    main()
