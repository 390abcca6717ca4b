"""Compare this build with an earlier commit.

    python -m benchmarks.compare COMMIT [--store sqlite|postgresql|mariadb] [--turns 40]

Each build runs in its own process, and the two alternate in turns of a few tenths of a
second, so changes in the machine's speed affect both equally. The results are median
ratios: 1.05 means 5% faster than the older build.

Pass `encryption` instead of a commit to compare this build with and without encryption.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager

import actorjobs as aj
from benchmarks.harness import servers
from benchmarks.harness.builds import build_directory
from benchmarks.harness.command import parse, positive_int

ENCRYPTION = "encryption"
SIZES = {"single": 200, "bulk": 5_000, "drain": 1_000}
"""The number of runs per turn, by measurement.

`single` dispatches runs sequentially, and `bulk` dispatches them in one transaction.
`drain` times a worker from the first to the last run of a bulk dispatch.
"""

performed: list[float] = []
"""The time at which each run of the current turn was performed."""
all_performed = asyncio.Event()


@aj.job("bench:empty")
async def empty(number: int) -> None:
    performed.append(time.perf_counter())
    if len(performed) == SIZES["drain"]:
        all_performed.set()


async def time_turn(runtime: aj.Runtime, name: str) -> float:
    """Perform one turn and return its duration in seconds."""
    started_at = time.perf_counter()
    envelopes = [empty.envelope(number) for number in range(SIZES[name])]
    if name == "single":
        for envelope in envelopes:
            await runtime.dispatch(envelope)
        return time.perf_counter() - started_at
    performed.clear()
    all_performed.clear()
    await runtime.dispatch_many(envelopes)
    if name == "bulk":
        return time.perf_counter() - started_at
    await all_performed.wait()
    return performed[-1] - performed[0]


async def serve_turns(url: str, kind: str) -> None:
    """Read measurement names from stdin, and print the duration of each turn."""
    runtime = aj.Runtime(store=url, jobs=[empty], namespace=kind)
    async with runtime if kind == "drain" else runtime.client():
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(await time_turn(runtime, name), flush=True)


def compare(commit: str, store: str, turns: int) -> None:
    for name in SIZES:
        with ExitStack() as stack:
            with_key = {"ACTORJOBS_ENCRYPTION_KEYS": aj.Keys.generate()} if commit == ENCRYPTION else {}
            builds = (None, with_key), (None if with_key else commit, dict[str, str]())
            processes = [
                stack.enter_context(_start_build(build, store, name, variables)) for build, variables in builds
            ]
            pairs = [[_request_turn(process, name) for process in processes] for _ in range(turns + 3)][3:]
            ratios = [baseline / current for current, baseline in pairs]
            low, _, high = statistics.quantiles(ratios, n=4)
            other = "no encryption" if with_key else commit
            print(f"{store} {name:7} {statistics.median(ratios):5.2f} x {other} ({low:.2f} to {high:.2f})", flush=True)


@contextmanager
def _start_build(
    build: str | None, store: str, name: str, variables: dict[str, str]
) -> Generator[subprocess.Popen[str]]:
    """Start a process that runs `build` against a new store."""
    with tempfile.TemporaryDirectory() as directory:
        url = f"sqlite:///{directory}/runs.db" if store == "sqlite" else asyncio.run(servers.create_database(store))
        try:
            command = [sys.executable, "-m", "benchmarks.compare", "--child", str(url), name]
            migrate = [sys.executable, "-m", "actorjobs", "db", "upgrade", "--store", str(url)]
            subprocess.run(migrate, cwd=build_directory(build), check=True, capture_output=True)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": os.environ | variables}
            with subprocess.Popen(command, cwd=build_directory(build), **pipes) as process:  # type: ignore[call-overload]
                yield process
                process.communicate()
        finally:
            if store != "sqlite":
                asyncio.run(servers.drop_database(str(url)))


def _request_turn(process: subprocess.Popen[str], name: str) -> float:
    assert process.stdin is not None
    assert process.stdout is not None
    print(name, file=process.stdin, flush=True)
    return float(process.stdout.readline())


if __name__ == "__main__":
    if sys.argv[1:2] == ["--child"]:
        asyncio.run(serve_turns(*sys.argv[2:]))
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("commit")
        parser.add_argument("--store", choices=["sqlite", "postgresql", "mariadb"], default="sqlite")
        parser.add_argument("--turns", type=positive_int, default=40)
        args = parse(parser)
        compare(args.commit, args.store, args.turns)
