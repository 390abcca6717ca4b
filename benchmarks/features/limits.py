"""Measure the overhead and accuracy of limits.

    python -m benchmarks.features.limits [--runs 50000] [--repeat 3] [--systems sqlite postgresql]

- Throughput: one process drains empty runs with no limit, with a global limit that is
  never reached, and with 10,000 keys that each allow one run at a time. Rates are from
  the first start to the last end on the database's clock.
- Costs: the time to drain runs whose costs all differ, relative to runs with equal
  costs. The budget is never reached.
- Accuracy: the peak number of starts in any second, on the database's clock, when four
  processes perform a backlog of a job with `Rate(1000, per=1)`.
- Fairness: the latency of one tenant's runs while another tenant has 100,000 runs
  waiting in a fair queue.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from random import Random
from statistics import median
from typing import Any

from sqlalchemy import func, select

import actorjobs as aj
from actorjobs._cli.worker.process import freeze_gc, run_on_uvloop
from actorjobs._store.schema.tables import runs
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.embedded import CHUNK, CONCURRENCY, SQLITE, new_store, wait_until_drained
from benchmarks.systems import MARIADB, POSTGRESQL

KEYS = 10_000


@aj.job("bench:free", queue="bench")
async def unlimited(n: int) -> None: ...


@aj.job("bench:together", queue="bench", limits=[aj.Concurrency(KEYS, key="all")])
async def globally_limited(n: int) -> None: ...


@aj.job("bench:keys", queue="bench", limits=[aj.Concurrency(1, by="n")])
async def keyed(n: int) -> None: ...


@aj.job("bench:costs", queue="bench", limits=[aj.Rate(1_000_000_000, per=0.01, cost="n")])
async def weighted(n: int) -> None: ...


PER_SECOND = 1000
SECONDS = 10
PROCESSES = 4
BACKLOG = 100_000
SMALL_TENANT_RUNS = 50


@aj.job("bench:rate", queue="bench", limits=[aj.Rate(PER_SECOND, per=1)])
async def rate_limited(n: int) -> None: ...


@aj.job("bench:fair", queue="bench")
async def fair(n: int) -> None:
    await asyncio.sleep(0.02)


rated_runtime = aj.Runtime(jobs=[rate_limited], queues={"bench": CONCURRENCY})

JOBS: Mapping[str, Any] = {"no limit": unlimited, "global limit": globally_limited, f"{KEYS:,} keys": keyed}


async def measure_drain(store: str, job: Any, count: int) -> float:
    """Return the drain rate in runs per second."""
    runtime = aj.Runtime(store=store, jobs=[job], queues={"bench": CONCURRENCY})
    async with runtime.client():
        await dispatch(runtime, job, count)
    return count / await drain(runtime)


async def drain(runtime: aj.Runtime) -> float:
    """Perform the waiting runs, and return the seconds from the first start to the last end."""
    async with runtime:
        await wait_until_drained(runtime)
        async with runtime.store.engine.connect() as connection:
            times = select(func.min(runs.c.attempted_at), func.max(runs.c.finished_at))
            started_at, ended_at = (await connection.execute(times)).one()
    return float((ended_at - started_at).total_seconds())


async def measure_costs(store: str, costs: Sequence[int]) -> float:
    """Return the seconds that it takes to drain one run for each cost."""
    runtime = aj.Runtime(store=store, jobs=[weighted], queues={"bench": CONCURRENCY})
    async with runtime.client():
        for low in range(0, len(costs), CHUNK):
            await runtime.dispatch_many([weighted.envelope(cost) for cost in costs[low : low + CHUNK]])
    return await drain(runtime)


async def compare_costs(system: str, count: int, repeat: int) -> tuple[float, float]:
    """Return the median drain times with equal costs and with different costs."""
    workloads = [[count // 2] * count, Random(0).sample(range(count), count)]
    seconds: list[list[float]] = [[], []]
    for _ in range(repeat):
        for costs, times in zip(workloads, seconds, strict=True):
            async with new_store(system) as store:
                assert store is not None
                times.append(await measure_costs(store, costs))
    return median(seconds[0]), median(seconds[1])


async def dispatch(runtime: aj.Runtime, job: Any, count: int, **options: Any) -> None:
    for low in range(0, count, CHUNK):
        await runtime.dispatch_many(
            [job.options(**options).envelope(n % KEYS) for n in range(low, min(low + CHUNK, count))]
        )


async def measure_start_rate(store: str) -> tuple[int, float]:
    """Return the peak and the average number of starts per second."""
    async with aj.Runtime(store=store, jobs=[rate_limited]).client() as runtime:
        await dispatch(runtime, rate_limited, PER_SECOND * SECONDS)
        command = (
            sys.executable,
            "-m",
            "actorjobs",
            "worker",
            "benchmarks.features.limits:rated_runtime",
            "--log-level=error",
        )
        environment = os.environ | {"ACTORJOBS_STORE_URL": store}
        workers = [await asyncio.create_subprocess_exec(*command, env=environment) for _ in range(PROCESSES)]
        while sum(queue.waiting for queue in await runtime.queues.list()):
            await asyncio.sleep(0.2)
        for worker in workers:
            worker.terminate()
            await worker.wait()
        async with runtime.store.engine.connect() as connection:
            claim_times = (
                (await connection.execute(select(runs.c.claimed_at).order_by(runs.c.claimed_at))).scalars().all()
            )
    starts = [claimed_at.timestamp() for claimed_at in claim_times if claimed_at is not None]
    peak = max(bisect_left(starts, start + 1) - number for number, start in enumerate(starts))
    last = bisect_left(starts, starts[-1] - 0.5)  # Exclude the final, partial second.
    return peak, last / (starts[last] - starts[0])


async def measure_small_tenant(store: str) -> list[float]:
    """Return the seconds from dispatch to start for each run of the small tenant."""
    runtime = aj.Runtime(store=store, jobs=[fair], queues={"bench": aj.Queue(10, fair_by="tenant")})
    async with runtime.client():
        await dispatch(runtime, fair, BACKLOG, tenant="big")
    async with runtime:
        await asyncio.sleep(2)
        for number in range(SMALL_TENANT_RUNS):
            await fair.options(tenant="small").dispatch(number)
            await asyncio.sleep(0.1)
        async with runtime.store.engine.connect() as connection:
            times = select(runs.c.inserted_at, runs.c.attempted_at).where(runs.c.tenant == "small")
            return [(row[1] - row[0]).total_seconds() for row in await connection.execute(times) if row[1] is not None]


async def main(args: argparse.Namespace) -> None:
    freeze_gc()
    for system in args.systems:
        rates: dict[str, list[float]] = {name: [] for name in JOBS}
        for name, job in list(JOBS.items()) * args.repeat:
            async with new_store(system) as store:
                if store is None:
                    break
                rates[name].append(await measure_drain(store, job, args.runs))
        if not all(rates.values()):
            print(f"{system}: skipped, no server is configured")
            continue
        baseline, *others = (median(values) for values in rates.values())
        summaries = (
            f"{name} {rate:,.0f}/s ({rate / baseline:.0%})" for name, rate in zip(list(JOBS)[1:], others, strict=True)
        )
        print(f"{system}: no limit {baseline:,.0f}/s, {', '.join(summaries)}", flush=True)
        equal, different = await compare_costs(system, args.runs, args.repeat)
        print(
            f"{system}: equal costs {args.runs / equal:,.0f}/s, different costs take {different / equal:.2f}x as long",
            flush=True,
        )
        async with new_store(system) as store:
            assert store is not None
            peak, average = await measure_start_rate(store)
        print(f"{system}: limit {PER_SECOND:,}/s: peak {peak:,}/s, average {average:,.0f}/s", flush=True)
        async with new_store(system) as store:
            assert store is not None
            delays = sorted(await measure_small_tenant(store))
        print(
            f"{system}: latency behind another tenant's {BACKLOG:,} runs: "
            f"median {1000 * median(delays):.0f} ms, max {1000 * delays[-1]:.0f} ms",
            flush=True,
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=positive_int, default=50_000)
    parser.add_argument("--repeat", type=positive_int, default=3)
    names = (SQLITE, POSTGRESQL, MARIADB)
    parser.add_argument("--systems", nargs="+", choices=names, default=[SQLITE, POSTGRESQL])
    run_on_uvloop(main(parse(parser)))
