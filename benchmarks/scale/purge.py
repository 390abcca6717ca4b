"""Measure whether retention keeps up with a saturated worker.

    python -m benchmarks.scale.purge rate [--runs 1000000] [--store postgresql|sqlite]
    python -m benchmarks.scale.purge steady [--minutes 20]

- rate: a worker's drain rate, its deletion rate while idle and while saturated, and the
  latency of dispatches with and without the purge.
- steady: the size of each table in PostgreSQL, while a worker stays saturated and keeps
  runs for a minute. Some runs are durable, retried, canceled, ordered, or in batches.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy import text

import actorjobs as aj
from actorjobs._cli.worker.process import run_on_uvloop
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.embedded import new_store
from benchmarks.harness.fixtures import fill
from benchmarks.harness.plan import bare_environment
from benchmarks.harness.rounds import print_line
from benchmarks.systems import POSTGRESQL, SQLITE

SAMPLE_SECONDS = 5.0
DISPATCH_INTERVAL = 0.005
BACKLOG = 20_000
_OLD = "SELECT count(*) FROM actorjobs_runs WHERE finished_at IS NOT NULL AND batch IS NULL"
_WAITING = "SELECT count(*) FROM actorjobs_runs WHERE state IN ('scheduled', 'queued', 'retrying') AND queue = 'bench'"
_SIZES = "SELECT substr(relname, 11), pg_total_relation_size(relid) FROM pg_stat_user_tables ORDER BY 1"


@aj.job("bench:noop", queue="bench")
async def noop(email: str = "", title: str = "") -> None: ...


@aj.job("bench:flaky", queue="features", retry=aj.Retry(2, aj.Fixed(0)))
async def flaky(ctx: aj.DurableContext) -> None:
    await ctx.now("start")
    if ctx.attempt == 1:
        raise aj.RetryLater(0)


@aj.job("bench:ordered", queue="features", limits=aj.Ordered(by="account"))
async def ordered(account: int) -> None: ...


def build_runtime(**options: Any) -> aj.Runtime:
    return aj.Runtime(jobs=[noop, flaky, ordered], queues={"bench": 100, "features": 10, "unserved": 1}, **options)


app = build_runtime()


@asynccontextmanager
async def worker(client: aj.Runtime, url: str, *queues: str, keep: str) -> AsyncGenerator[None]:
    """Run a worker process that keeps finished runs for `keep` seconds."""
    settings = {"ACTORJOBS_STORE_URL": url, "ACTORJOBS_KEEP_SUCCEEDED": keep, "ACTORJOBS_KEEP_CANCELED": keep}
    arguments = ("-m", "actorjobs", "worker", "benchmarks.scale.purge:app", "-Q", ",".join(queues), "--log-level=error")
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, env=bare_environment() | settings, stdout=subprocess.DEVNULL
    )
    try:
        while all(info.pid != process.pid for info in await client._session.store.workers.list()):
            if process.returncode is not None:
                raise SystemExit("The worker failed to start.")
            await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def query(client: aj.Runtime, sql: str) -> list[Any]:
    async with client.store.engine.connect() as connection:
        return list(await connection.execute(text(sql)))


async def sample(client: aj.Runtime) -> tuple[float, float, float]:
    """Return the runs drained and deleted per second, and the p99 of dispatches in milliseconds."""
    counts = f"SELECT ({_WAITING}), ({_OLD})"
    started_at = time.monotonic()
    [(waiting, finished)] = await query(client, counts)
    latencies: list[float] = []
    end = time.monotonic() + SAMPLE_SECONDS
    while (now := time.monotonic()) < end:
        await noop.options(queue="unserved").dispatch()
        latencies.append(1e3 * (time.monotonic() - now))
        await asyncio.sleep(DISPATCH_INTERVAL)
    [(still_waiting, still_finished)] = await query(client, counts)
    drained = waiting - still_waiting
    deleted = finished + drained - still_finished
    seconds = now - started_at
    return drained / seconds, deleted / seconds, statistics.quantiles(latencies, n=100)[-1]


async def measure_rate(client: aj.Runtime, url: str, runs: int) -> None:
    await fill(client.store.engine, runs + runs // 4, namespace="default", waiting=runs // 4)
    print_line(f"{'worker':<22}{'drained/s':>10}{'deleted/s':>11}{'dispatch p99':>14}")
    for load, queue in (("idle", "features"), ("saturated", "bench")):
        for label, keep in ((load, "none"), (f"{load}, purging", "3600")):
            async with worker(client, url, queue, keep=keep):
                drained, deleted, p99 = await sample(client)
            print_line(f"{label:<22}{drained:>10,.0f}{deleted:>11,.0f}{p99:>11.1f} ms")


async def dispatch_mix(client: aj.Runtime) -> int:
    """Dispatch runs of every kind, and return their number."""
    envelopes = [noop.envelope() for _ in range(4000)] + [noop.options(tenant="acme").envelope() for _ in range(900)]
    envelopes += [noop.options(retention=30).envelope() for _ in range(59)]
    envelopes += [envelope for n in range(10) for envelope in (flaky.envelope(), ordered.envelope(n))]
    await client.dispatch_many(envelopes)
    for _ in range(5):
        async with client.batch("import", then=noop) as batch:
            await batch.dispatch_many([noop.envelope() for _ in range(3)])
    await (await noop.options(delay=60).dispatch()).cancel()
    return len(envelopes) + 5 * 4 + 1


async def measure_steady(client: aj.Runtime, url: str, minutes: int) -> None:
    history: dict[str, list[int]] = {}
    async with worker(client, url, "bench", "features", keep="60"):
        for minute in range(1, minutes + 1):
            started_at = time.monotonic()
            count = 0
            while (seconds := time.monotonic() - started_at) < 60:
                [(waiting,)] = await query(client, f"{_WAITING} AND namespace = 'default'")
                if waiting < BACKLOG:
                    count += await dispatch_mix(client)
                else:
                    await asyncio.sleep(0.5)
            sizes = dict(await query(client, _SIZES))
            for table, size in sizes.items():
                history.setdefault(table, []).append(size // 1024)
            print_line(f"minute {minute}: {count / seconds:,.0f} runs/s, {sum(sizes.values()) / 2**20:,.0f} MiB")
    print_line("KiB per table, every second minute:")
    for table, values in history.items():
        print_line(f"{table:<15}" + "".join(f"{value:>9,}" for value in values[1::2]))


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(dest="mode", required=True)
    rate = modes.add_parser("rate")
    rate.add_argument("--runs", type=positive_int, default=1_000_000)
    rate.add_argument("--store", choices=(POSTGRESQL, SQLITE), default=POSTGRESQL)
    steady = modes.add_parser("steady")
    steady.add_argument("--minutes", type=positive_int, default=20)
    steady.set_defaults(store=POSTGRESQL)
    args = parse(parser)
    async with new_store(args.store) as url:
        if url is None:
            raise SystemExit("Set ACTORJOBS_TEST_POSTGRES_URL, for example with scripts/services.")
        async with build_runtime(store=url).client() as client:
            if args.mode == "rate":
                await measure_rate(client, url, args.runs)
            else:
                await measure_steady(client, url, args.minutes)


if __name__ == "__main__":
    run_on_uvloop(main())
