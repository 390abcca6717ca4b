"""Measure the CPU time per run with and without a metrics SDK.

    python -m benchmarks.overhead.metrics [--runs 5000] [--rounds 5]

The two cases alternate in this process, on a temporary SQLite file. A reader collects
the metrics every second, as an exporter would.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from pathlib import Path

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from pydantic import BaseModel

import actorjobs as aj
from benchmarks.harness.command import parse, positive_int


class Nothing(BaseModel):
    n: int


@aj.job("bench:nothing", queue="work")
async def nothing(payload: Nothing) -> None:
    """An empty job."""


async def measure(runs: int, store: str, reader: InMemoryMetricReader | None) -> float:
    """Return the CPU microseconds per run, from dispatch to completion."""
    provider = None if reader is None else MeterProvider(metric_readers=[reader])
    async with aj.Runtime(store=store, jobs=[nothing], queues={"work": 100}, meter_provider=provider) as runtime:
        started_at = time.process_time()
        for start in range(0, runs, 500):
            await asyncio.gather(*(nothing.dispatch(Nothing(n=n)) for n in range(start, min(start + 500, runs))))
        while not runtime.is_idle:
            await asyncio.sleep(0.05)
            if reader is not None and time.monotonic() % 1 < 0.05:
                reader.get_metrics_data()
        cpu_seconds = time.process_time() - started_at
        succeeded = (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED]
        assert succeeded == runs, succeeded
    return cpu_seconds / runs * 1e6


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=positive_int, default=5000)
    parser.add_argument("--rounds", type=positive_int, default=5)
    args = parse(parser)
    results: dict[str, list[float]] = {"without an SDK": [], "with an SDK": []}
    with tempfile.TemporaryDirectory() as directory:
        for number in range(args.rounds):
            for kind, values in results.items():
                store = f"sqlite:///{Path(directory) / f'{number}-{len(kind)}.db'}"
                reader = InMemoryMetricReader() if kind == "with an SDK" else None
                values.append(await measure(args.runs, store, reader))
    for kind, values in results.items():
        print(f"{kind:15} {statistics.median(values):6.0f} us per run ({min(values):.0f} to {max(values):.0f})")


if __name__ == "__main__":
    asyncio.run(main())
