"""Measure the throughput of free `Ordered` keys behind a backlog of blocked keys.

    python -m benchmarks.features.ordering [--runs 5000] [--backlog 100000] [--blocked 5000]

One process drains empty runs of 500 free keys. The first run of each blocked key is
snoozed for a day. Rates are relative to a store without a backlog, and are measured right
after the backlog is added and again once the worker has parked it.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from itertools import cycle
from statistics import median

import actorjobs as aj
from actorjobs._cli.worker.process import freeze_gc, run_on_uvloop
from actorjobs._model.run import new_id
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.embedded import CHUNK, CONCURRENCY, SQLITE, new_store
from benchmarks.systems import MARIADB, POSTGRESQL

FREE_KEYS = 500
performed = asyncio.Semaphore(0)


@aj.job("bench:ordered", queue="bench", limits=aj.Ordered(by="account"))
async def apply(account: str) -> None:
    performed.release()
    if account.endswith("blocked"):
        raise aj.Snooze(86400)


async def dispatch(runtime: aj.Runtime, count: int, keys: int, kind: str) -> None:
    # The names interleave the free keys with the blocked keys in the index.
    accounts = [f"{number / keys:.6f} {kind}" for number in range(keys)]
    async with runtime.client():
        # Copying prepared envelopes into the store shortens the setup.
        prepared = cycle(
            [runtime._session.store.limits.partitions.assign(apply.envelope(account)) for account in accounts]
        )
        for start in range(0, count, CHUNK):
            copies = [next(prepared).model_copy(update={"id": new_id()}) for _ in range(min(CHUNK, count - start))]
            await runtime._session.store.dispatches.insert_all(copies)


async def drain(runtime: aj.Runtime, count: int, keys: int = FREE_KEYS, kind: str = "free") -> float:
    """Return the rate in runs per second, after waiting for the backlog to be parked."""
    await dispatch(runtime, count, keys, kind)
    async with runtime:
        await performed.acquire()  # Exclude the startup of the worker.
        started = time.monotonic()
        for _ in range(count - 1):
            await performed.acquire()
        rate = count / (time.monotonic() - started)
        while await runtime._session.store.depth.count_startable("bench"):
            await asyncio.sleep(1)
    return rate


async def measure(store: str, args: argparse.Namespace) -> tuple[float, float, float]:
    """Return the rate without a backlog, and the ratios with a new and a parked backlog."""
    runtime = aj.Runtime(store=store, jobs=[apply], queues={"bench": CONCURRENCY})
    baseline = await drain(runtime, args.runs)
    await drain(runtime, args.blocked, args.blocked, "blocked")
    await dispatch(runtime, args.backlog, args.blocked, "blocked")
    return baseline, await drain(runtime, args.runs) / baseline, await drain(runtime, args.runs) / baseline


async def main(args: argparse.Namespace) -> None:
    freeze_gc()
    for system in args.systems:
        results: list[tuple[float, float, float]] = []
        for _ in range(args.repeat):
            async with new_store(system) as store:
                if store is not None:
                    results.append(await measure(store, args))
        if not results:
            print(f"{system}: skipped, no server is configured")
            continue
        baseline, fresh, steady = map(median, zip(*results, strict=True))
        print(f"{system}: no backlog {baseline:,.0f}/s, new backlog {fresh:.2f}, steady state {steady:.2f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=positive_int, default=5000)
    parser.add_argument("--backlog", type=positive_int, default=100_000)
    parser.add_argument("--blocked", type=positive_int, default=5000)
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--systems", nargs="+", choices=(SQLITE, POSTGRESQL, MARIADB), default=[SQLITE, POSTGRESQL])
    run_on_uvloop(main(parse(parser)))
