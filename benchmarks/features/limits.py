"""What limits cost, and how exact they are.

    python -m benchmarks.features.limits [--runs 50000] [--repeat 3] [--systems sqlite postgresql]

- Drains of the same empty runs by one process, in turn: without limits, with a limit for all that never binds, and with
  10,000 keys of which each allows one run at a time. Rates are from the first start to the last end by the database's
  clock.
- How many runs of a job with `Rate(1000, per=1)` start in any second, by the database's clock, when four processes have
  enough to do.
- How long another tenant's runs take to start while 100,000 runs of one tenant wait in a fair queue.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from bisect import bisect_left
from collections.abc import Mapping
from statistics import median
from typing import Any

from sqlalchemy import func, select

import actorjobs as aj
from actorjobs._cli.worker.process import freeze_gc, run_on_uvloop
from actorjobs._store.schema.tables import runs
from benchmarks.features.batches import CHUNK, CONCURRENCY, SQLITE, new_store, until_drained
from benchmarks.harness.command import at_least_one, parse
from benchmarks.systems import MARIADB, POSTGRESQL

KEYS = 10_000


@aj.job("bench:free", queue="bench")
async def free(n: int) -> None: ...


@aj.job("bench:together", queue="bench", limits=[aj.Concurrency(KEYS, key="all")])
async def together(n: int) -> None: ...


@aj.job("bench:keys", queue="bench", limits=[aj.Concurrency(1, by="n")])
async def keys(n: int) -> None: ...


PER_SECOND, SECONDS, PROCESSES = 1000, 10, 4
BACKLOG, OTHERS = 100_000, 50


@aj.job("bench:rate", queue="bench", limits=[aj.Rate(PER_SECOND, per=1)])
async def rated(n: int) -> None: ...


@aj.job("bench:fair", queue="bench")
async def fair(n: int) -> None:
    await asyncio.sleep(0.02)


rated_runtime = aj.Runtime(jobs=[rated], queues={"bench": CONCURRENCY})

JOBS: Mapping[str, Any] = {"no limit": free, "a limit for all": together, f"{KEYS:,} keys": keys}


async def drained(store: str, job: Any, count: int) -> float:
    """Runs a second."""
    runtime = aj.Runtime(store=store, jobs=[job], queues={"bench": CONCURRENCY})
    async with runtime.client():
        await dispatch(runtime, job, count)
    async with runtime:
        await until_drained(runtime)
        async with runtime.store.engine.connect() as connection:
            times = select(func.min(runs.c.attempted_at), func.max(runs.c.finished_at))
            began, ended = (await connection.execute(times)).one()
    return float(count / (ended - began).total_seconds())


async def dispatch(runtime: aj.Runtime, job: Any, count: int, **options: Any) -> None:
    for low in range(0, count, CHUNK):
        await runtime.dispatch_many(
            [job.options(**options).envelope(n % KEYS) for n in range(low, min(low + CHUNK, count))]
        )


async def most_in_a_second(store: str) -> tuple[int, float]:
    """The most runs that started in any second, and the average."""
    async with aj.Runtime(store=store, jobs=[rated]).client() as runtime:
        await dispatch(runtime, rated, PER_SECOND * SECONDS)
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
            found = (await connection.execute(select(runs.c.claimed_at).order_by(runs.c.claimed_at))).scalars().all()
    starts = [moment.timestamp() for moment in found if moment is not None]
    most = max(bisect_left(starts, start + 1) - number for number, start in enumerate(starts))
    last = bisect_left(starts, starts[-1] - 0.5)  # the last second is not full
    return most, last / (starts[last] - starts[0])


async def delays_of_others(store: str) -> list[float]:
    """Seconds from dispatch to start, for runs of another tenant."""
    runtime = aj.Runtime(store=store, jobs=[fair], queues={"bench": aj.Queue(10, fair_by="tenant")})
    async with runtime.client():
        await dispatch(runtime, fair, BACKLOG, tenant="big")
    async with runtime:
        await asyncio.sleep(2)
        for number in range(OTHERS):
            await fair.options(tenant="small").dispatch(number)
            await asyncio.sleep(0.1)
        async with runtime.store.engine.connect() as connection:
            times = select(runs.c.inserted_at, runs.c.attempted_at).where(runs.c.tenant == "small")
            return [(row[1] - row[0]).total_seconds() for row in await connection.execute(times) if row[1] is not None]


async def main(asked: argparse.Namespace) -> None:
    freeze_gc()
    for system in asked.systems:
        rates: dict[str, list[float]] = {name: [] for name in JOBS}
        for name, job in [*JOBS.items()] * asked.repeat:
            async with new_store(system) as store:
                if store is None:
                    break
                rates[name].append(await drained(store, job, asked.runs))
        if not all(rates.values()):
            print(f"{system}: skipped, there is no server")
            continue
        alone, *others = (median(each) for each in rates.values())
        told = (f"{name} {rate:,.0f}/s ({rate / alone:.0%})" for name, rate in zip([*JOBS][1:], others, strict=True))
        print(f"{system}: no limit {alone:,.0f}/s, {', '.join(told)}", flush=True)
        async with new_store(system) as store:
            assert store is not None
            most, average = await most_in_a_second(store)
        print(
            f"{system}: {PER_SECOND:,} a second: {most:,} at most in any second, {average:,.0f} on average", flush=True
        )
        async with new_store(system) as store:
            assert store is not None
            delays = sorted(await delays_of_others(store))
        print(
            f"{system}: beside {BACKLOG:,} waiting runs of one tenant, another's start after "
            f"{1000 * median(delays):.0f} ms, {1000 * delays[-1]:.0f} ms at most",
            flush=True,
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=at_least_one, default=50_000)
    parser.add_argument("--repeat", type=at_least_one, default=3)
    names = (SQLITE, POSTGRESQL, MARIADB)
    parser.add_argument("--systems", nargs="+", choices=names, default=[SQLITE, POSTGRESQL])
    run_on_uvloop(main(parse(parser)))
