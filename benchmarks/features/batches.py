"""Measure the overhead of a batch and the latency of its callback.

    python -m benchmarks.features.batches [--runs 100000] [--repeat 3] [--systems sqlite postgresql]

One process dispatches empty jobs and then drains them, alternately with and without a
batch. It uses the same servers as `python -m benchmarks`. Rates are medians in runs per
second, from the first start to the last end on the database's clock.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import datetime
from statistics import median
from typing import Any

from sqlalchemy import func, select

import actorjobs as aj
from actorjobs._cli.worker.process import freeze_gc, run_on_uvloop
from actorjobs._store.schema.tables import runs
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.servers import drop_database, server_store
from benchmarks.systems import MARIADB, POSTGRESQL

CONCURRENCY = 100
CHUNK = 5000
SQLITE = "sqlite"


@aj.job("bench:empty", queue="bench")
async def empty(n: int) -> None: ...


@aj.job("bench:callback", queue="callbacks")
async def callback() -> None: ...


@asynccontextmanager
async def new_store(kind: str) -> AsyncGenerator[str | None]:
    if kind == SQLITE:
        with tempfile.TemporaryDirectory() as directory:
            yield f"sqlite:///{directory}/runs.db"
        return
    store = await server_store(kind)
    yield store
    if store is not None:
        await drop_database(store)


async def dispatch(runtime: aj.Runtime, count: int, batch: aj.types.Batch | None) -> None:
    send: Any = runtime.dispatch_many if batch is None else batch.dispatch_many
    for low in range(0, count, CHUNK):
        await send([empty.envelope(n) for n in range(low, min(low + CHUNK, count))])


async def wait_until_drained(runtime: aj.Runtime) -> None:
    """Wait until no queue has waiting or running runs."""
    remaining = 1
    while remaining:
        await asyncio.sleep(0.2)
        remaining = sum(queue.waiting + queue.running for queue in await runtime.queues.list())


async def measure_drain(store: str, count: int, *, has_batch: bool) -> tuple[float, float | None]:
    """Return the runs per second, and the seconds from the last run to the callback."""
    runtime = aj.Runtime(store=store, jobs=[empty, callback], queues={"bench": CONCURRENCY})
    batch: aj.types.Batch | None = None
    async with runtime.client():
        if has_batch:
            async with runtime.batch("bench", then=callback) as batch:
                await dispatch(runtime, count, batch)
        else:
            await dispatch(runtime, count, None)
    async with runtime:
        await wait_until_drained(runtime)
        async with runtime.store.engine.connect() as connection:
            time_range = select(func.min(runs.c.attempted_at), func.max(runs.c.finished_at)).where(
                runs.c.queue == "bench"
            )
            started_at, ended_at = (await connection.execute(time_range)).one()
            callback_start = select(runs.c.attempted_at).where(runs.c.queue == "callbacks")
            callback_at: datetime | None = (await connection.execute(callback_start)).scalar()
    return count / (ended_at - started_at).total_seconds(), None if callback_at is None else (
        callback_at - ended_at
    ).total_seconds()


async def main(args: argparse.Namespace) -> None:
    freeze_gc()
    for kind in args.systems:
        rates: dict[bool, list[float]] = {False: [], True: []}
        latencies: list[float] = []
        for has_batch in (False, True) * args.repeat:
            async with new_store(kind) as store:
                if store is None:
                    break
                rate, latency = await measure_drain(store, args.runs, has_batch=has_batch)
            rates[has_batch].append(rate)
            latencies += [] if latency is None else [latency]
        if not latencies:
            print(f"{kind}: skipped, no server is configured")
            continue
        without = median(rates[False])
        within = median(rates[True])
        print(
            f"{kind}: {without:,.0f}/s without a batch, {within:,.0f}/s with a batch ({within / without:.0%}); "
            f"callback latency: median {median(latencies) * 1000:.0f} ms, max {max(latencies) * 1000:.0f} ms",
            flush=True,
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.features.batches", description=__doc__)
    parser.add_argument("--runs", type=positive_int, default=100_000)
    parser.add_argument("--repeat", type=positive_int, default=3)
    names = (SQLITE, POSTGRESQL, MARIADB)
    parser.add_argument("--systems", nargs="+", choices=names, default=[SQLITE, POSTGRESQL])
    run_on_uvloop(main(parse(parser)))
