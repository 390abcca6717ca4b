"""What a child process costs: to start, and per run, beside the same handler performed in the worker itself.

    python -m benchmarks.overhead.isolation [--runs N] [--beside COMMIT]

One run at a time, on SQLite, the two jobs in turn. Medians; machines are noisy. `--beside` measures an older build too.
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
from benchmarks.harness.builds import folder_of
from benchmarks.harness.command import at_least_one, parse

ROUNDS = 3
"""How often each build has its turn."""


@aj.job("bench:here")
async def here(text: str) -> str:
    return text


@aj.job("bench:isolated", isolation="process")
async def isolated(text: str) -> str:
    return text


async def milliseconds(job: Any, text: str) -> float:
    began = time.perf_counter()
    await (await job.dispatch(text)).result()
    return (time.perf_counter() - began) * 1000


async def measure(runs: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        starts: list[float] = []
        for _ in range(5):
            async with aj.Runtime(store=f"sqlite:///{directory}/runs.db", jobs=[here, isolated]):
                await milliseconds(here, "")
                starts.append(await milliseconds(isolated, ""))
        print(f"first run, which starts a child: {statistics.median(starts):8.1f} ms")
        async with aj.Runtime(store=f"sqlite:///{directory}/runs.db", jobs=[here, isolated]):
            for size in (10, 200_000):
                text = "x" * size
                await milliseconds(isolated, text)
                pairs = [(await milliseconds(here, text), await milliseconds(isolated, text)) for _ in range(runs)]
                inside, outside = (statistics.median(column) for column in zip(*pairs, strict=True))
                extra = statistics.median(there - local for local, there in pairs)
                print(
                    f"{size:7} bytes there and back: {extra:6.2f} ms more in a child "
                    f"({outside:.2f} ms, in the worker {inside:.2f} ms)",
                    flush=True,
                )


def compare(runs: int, commit: str) -> None:
    """Measure today's build and that of `commit` in turn."""
    for _ in range(ROUNDS):
        for name, folder in (("today", folder_of(None)), (commit, folder_of(commit))):
            print(f"{name}:", flush=True)
            subprocess.run([sys.executable, "-m", __spec__.name, "--runs", str(runs)], cwd=folder, check=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=at_least_one, default=300)
    parser.add_argument("--beside", metavar="COMMIT")
    asked = parse(parser)
    if asked.beside:
        compare(asked.runs, asked.beside)
    else:
        asyncio.run(measure(asked.runs))
