"""Measure the startup and per-run overhead of process isolation.

    python -m benchmarks.overhead.isolation [--runs N] [--against COMMIT]

An isolated job and an in-process job alternate on SQLite, one run at a time. The
results are medians. `--against` also measures an older build.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

import actorjobs as aj
from benchmarks.harness.builds import build_directory
from benchmarks.harness.command import parse, positive_int

ROUNDS = 3
"""The number of times that each build is measured."""


@aj.job("bench:in-process")
async def in_process(text: str) -> str:
    return text


@aj.job("bench:isolated", isolation="process")
async def isolated(text: str) -> str:
    return text


async def time_run_ms(job: Any, text: str) -> float:
    started_at = time.perf_counter()
    await (await job.dispatch(text)).result()
    return (time.perf_counter() - started_at) * 1000


async def measure(runs: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        starts: list[float] = []
        for _ in range(5):
            async with aj.Runtime(store=f"sqlite:///{directory}/runs.db", jobs=[in_process, isolated]):
                await time_run_ms(in_process, "")
                starts.append(await time_run_ms(isolated, ""))
        print(f"first run, including child startup: {statistics.median(starts):8.1f} ms")
        async with aj.Runtime(store=f"sqlite:///{directory}/runs.db", jobs=[in_process, isolated]):
            for size in (10, 200_000):
                text = "x" * size
                await time_run_ms(isolated, text)
                pairs = [(await time_run_ms(in_process, text), await time_run_ms(isolated, text)) for _ in range(runs)]
                inside, outside = (statistics.median(column) for column in zip(*pairs, strict=True))
                extra = statistics.median(child - local for local, child in pairs)
                print(
                    f"{size:7} byte round trip: {extra:6.2f} ms overhead "
                    f"({outside:.2f} ms isolated, {inside:.2f} ms in process)",
                    flush=True,
                )


def compare(runs: int, commit: str) -> None:
    """Measure the current build and `commit` alternately."""
    for _ in range(ROUNDS):
        for name, directory in (("current", build_directory(None)), (commit, build_directory(commit))):
            print(f"{name}:", flush=True)
            subprocess.run([sys.executable, "-m", __spec__.name, "--runs", str(runs)], cwd=directory, check=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=positive_int, default=300)
    parser.add_argument("--against", metavar="COMMIT")
    args = parse(parser)
    if args.against:
        compare(args.runs, args.against)
    else:
        asyncio.run(measure(args.runs))
