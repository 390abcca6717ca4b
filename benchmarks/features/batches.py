"""What a batch costs: its runs beside the same runs without a batch, and how soon its callback starts.

    python -m benchmarks.features.batches [--runs 100000] [--repeat 3] [--systems sqlite postgresql]

Empty jobs, dispatched first and then drained by one process, with and without a batch in turn. The databases are those
of `python -m benchmarks`. Rates are medians of runs a second, from the first start to the last end by the database's
clock.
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
from benchmarks.harness.command import at_least_one, parse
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
        with tempfile.TemporaryDirectory() as folder:
            yield f"sqlite:///{folder}/runs.db"
        return
    store = await server_store(kind)
    yield store
    if store is not None:
        await drop_database(store)


async def dispatch(runtime: aj.Runtime, count: int, batch: aj.Batch | None) -> None:
    send: Any = runtime.dispatch_many if batch is None else batch.dispatch_many
    for low in range(0, count, CHUNK):
        await send([empty.envelope(n) for n in range(low, min(low + CHUNK, count))])


async def until_drained(runtime: aj.Runtime) -> None:
    """Wait until no run waits or runs in any queue."""
    left = 1
    while left:
        await asyncio.sleep(0.2)
        left = sum(queue.waiting + queue.running for queue in await runtime.queues.list())


async def drained(store: str, count: int, *, has_batch: bool) -> tuple[float, float | None]:
    """Runs a second, and the seconds from the last end of a run to the start of the callback."""
    runtime = aj.Runtime(store=store, jobs=[empty, callback], queues={"bench": CONCURRENCY})
    batch: aj.Batch | None = None
    async with runtime.client():
        if has_batch:
            async with runtime.batch("bench", then=callback) as batch:
                await dispatch(runtime, count, batch)
        else:
            await dispatch(runtime, count, None)
    async with runtime:
        await until_drained(runtime)
        async with runtime.store.engine.connect() as connection:
            of_bench = select(func.min(runs.c.attempted_at), func.max(runs.c.finished_at)).where(
                runs.c.queue == "bench"
            )
            began, ended = (await connection.execute(of_bench)).one()
            started = select(runs.c.attempted_at).where(runs.c.queue == "callbacks")
            called: datetime | None = (await connection.execute(started)).scalar()
    return count / (ended - began).total_seconds(), None if called is None else (called - ended).total_seconds()


async def main(asked: argparse.Namespace) -> None:
    freeze_gc()
    for kind in asked.systems:
        rates: dict[bool, list[float]] = {False: [], True: []}
        waits: list[float] = []
        for has_batch in (False, True) * asked.repeat:
            async with new_store(kind) as store:
                if store is None:
                    break
                rate, wait = await drained(store, asked.runs, has_batch=has_batch)
            rates[has_batch].append(rate)
            waits += [] if wait is None else [wait]
        if not waits:
            print(f"{kind}: skipped, there is no server")
            continue
        without, within = median(rates[False]), median(rates[True])
        print(
            f"{kind}: {without:,.0f}/s without a batch, {within:,.0f}/s in one ({within / without:.0%}); the callback "
            f"started {median(waits) * 1000:.0f} ms after the last run, {max(waits) * 1000:.0f} ms at most",
            flush=True,
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.features.batches", description=__doc__)
    parser.add_argument("--runs", type=at_least_one, default=100_000)
    parser.add_argument("--repeat", type=at_least_one, default=3)
    names = (SQLITE, POSTGRESQL, MARIADB)
    parser.add_argument("--systems", nargs="+", choices=names, default=[SQLITE, POSTGRESQL])
    run_on_uvloop(main(parse(parser)))
