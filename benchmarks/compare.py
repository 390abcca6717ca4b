"""Compare this build with an earlier commit.

    python -m benchmarks.compare COMMIT [--store sqlite|postgresql] [--turns 40]

Each build has a process, and both take turns of some tenths of a second. So both see the same machine, however its
speed changes. The figures are the medians of the ratios: 1.05 is 5 % faster than the older build. With `encryption`
in the place of a commit, this build with encryption is compared with itself without."""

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
from benchmarks.harness.builds import folder_of
from benchmarks.harness.command import at_least_one, parse

ENCRYPTION = "encryption"
SIZES = {"single": 200, "bulk": 5_000, "drain": 1_000}
"""What is measured, and the runs in one turn: dispatches one after the other, many in one transaction, and how long a
worker takes from the first to the last of some runs that were dispatched together."""

performed: list[float] = []
"""When each run of the turn was performed."""
has_performed = asyncio.Event()


@aj.job("bench:empty")
async def empty(number: int) -> None:
    performed.append(time.perf_counter())
    if len(performed) == SIZES["drain"]:
        has_performed.set()


async def turn(runtime: aj.Runtime, name: str) -> float:
    """The seconds that one turn takes."""
    began, envelopes = time.perf_counter(), [empty.envelope(number) for number in range(SIZES[name])]
    if name == "single":
        for envelope in envelopes:
            await runtime.dispatch(envelope)
        return time.perf_counter() - began
    performed.clear()
    has_performed.clear()
    await runtime.dispatch_many(envelopes)
    if name == "bulk":
        return time.perf_counter() - began
    await has_performed.wait()
    return performed[-1] - performed[0]


async def answer(url: str, kind: str) -> None:
    """The process of one build: each line of the input names a turn, whose seconds are printed."""
    runtime = aj.Runtime(store=url, jobs=[empty], namespace=kind)
    async with runtime if kind == "drain" else runtime.client():
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(await turn(runtime, name), flush=True)


def compare(commit: str, store: str, turns: int) -> None:
    for name in SIZES:
        with ExitStack() as stack:
            with_key = {"ACTORJOBS_ENCRYPTION_KEYS": aj.Keys.generate()} if commit == ENCRYPTION else {}
            builds = (None, with_key), (None if with_key else commit, dict[str, str]())
            processes = [stack.enter_context(_process(build, store, name, variables)) for build, variables in builds]
            pairs = [[_seconds(one, name) for one in processes] for _ in range(turns + 3)][3:]
            ratios = [theirs / ours for ours, theirs in pairs]
            low, _, high = statistics.quantiles(ratios, n=4)
            other = "without it" if with_key else commit
            print(f"{store} {name:7} {statistics.median(ratios):5.2f} x {other} ({low:.2f} to {high:.2f})", flush=True)


@contextmanager
def _process(build: str | None, store: str, name: str, variables: dict[str, str]) -> Generator[subprocess.Popen[str]]:
    """A process of this build, with a store of its own."""
    with tempfile.TemporaryDirectory() as folder:
        url = f"sqlite:///{folder}/runs.db" if store == "sqlite" else asyncio.run(servers.create_database(store))
        try:
            command = [sys.executable, "-m", "benchmarks.compare", "--answer", str(url), name]
            migrate = [sys.executable, "-m", "actorjobs", "db", "upgrade", "--store", str(url)]
            subprocess.run(migrate, cwd=folder_of(build), check=True, capture_output=True)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": os.environ | variables}
            with subprocess.Popen(command, cwd=folder_of(build), **pipes) as process:  # type: ignore[call-overload]
                yield process
                process.communicate()
        finally:
            if store != "sqlite":
                asyncio.run(servers.drop_database(str(url)))


def _seconds(process: subprocess.Popen[str], name: str) -> float:
    assert process.stdin is not None
    assert process.stdout is not None
    print(name, file=process.stdin, flush=True)
    return float(process.stdout.readline())


if __name__ == "__main__":
    if sys.argv[1:2] == ["--answer"]:
        asyncio.run(answer(*sys.argv[2:]))
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("commit")
        parser.add_argument("--store", choices=["sqlite", "postgresql"], default="sqlite")
        parser.add_argument("--turns", type=at_least_one, default=40)
        asked = parse(parser)
        compare(asked.commit, asked.store, asked.turns)
