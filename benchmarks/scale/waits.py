"""Measure what a fleet spends on reading the wait graph, on PostgreSQL.

    python -m benchmarks.scale.waits [--workers 20] [--handlers 2000] [--seconds 60]

Every slot of every worker holds a handler that waits for a run in another queue. In the
`still` phase, none of those runs finishes. In the `busy` phase, each takes `--wait` seconds,
and a backlog refills the slots.

The reads of each phase are recorded, and then repeated while the fleet is paused, to measure
their CPU time in this process and in PostgreSQL. Use an idle machine.

All workers share one process, but each has its own connection pool.
ACTORJOBS_TEST_POSTGRES_URL must point to a local server.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from typing import Any, TypeAlias
from unittest.mock import patch

import actorjobs as aj
from actorjobs._cli.worker.process import freeze_gc, run_on_uvloop
from actorjobs._runtime.internals import get_store
from actorjobs._store.dependencies.handler_waits import HandlerWaits
from actorjobs._tasks import run_in_new_loop
from benchmarks.harness.command import parse, positive_float, positive_int
from benchmarks.harness.servers import drop_database, missing, process, server_store
from benchmarks.reporting import machine
from benchmarks.systems import POSTGRESQL

Read: TypeAlias = Callable[[HandlerWaits], Awaitable[object]]


@aj.job("child", queue="children")
async def child() -> None: ...


@aj.job("parent", queue="parents")
async def parent(ctx: aj.JobContext, delay: float) -> None:
    await (await ctx.dispatch(child.options(delay=delay))).result()


@contextmanager
def record_reads() -> Generator[list[Read]]:
    reads: list[Read] = []

    def record(method: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
        def call(store: HandlerWaits, *arguments: Any) -> Awaitable[object]:
            reads.append(lambda other: method(other, *arguments))
            return method(store, *arguments)

        return call

    with ExitStack() as stack:
        for name in ("load", "load_part"):
            stack.enter_context(patch.object(HandlerWaits, name, record(getattr(HandlerWaits, name))))
        yield reads


def read_cpu() -> tuple[float, float]:
    """Return the CPU seconds of this process and of PostgreSQL."""
    return time.process_time(), machine.cpu(worker=None, broker=None, database=process(POSTGRESQL)).database or 0.0


async def repeat(reads: list[Read], url: str) -> list[float]:
    """Return the CPU seconds that the reads take, as `read_cpu` lists them."""
    async with aj.Runtime(store=url).client() as client:
        waits = get_store(client).handler_waits
        await waits.load()  # Prepare the statements.
        before = read_cpu()
        for read in reads:
            await read(waits)
        return [end - start for start, end in zip(before, read_cpu(), strict=True)]


async def measure(phase: str, delays: list[float], args: argparse.Namespace) -> None:
    url = await server_store(POSTGRESQL)
    assert url is not None
    async with AsyncExitStack() as stack:
        stack.push_async_callback(drop_database, url)
        options: dict[str, Any] = {"store": f"{url}?pool_size=3", "jobs": [parent, child], "grace": 0}
        client = await stack.enter_async_context(aj.Runtime(**options).client())
        await client.dispatch_many([parent.envelope(delay) for delay in delays])
        for _ in range(args.workers):
            queues = {"parents": args.handlers // args.workers, "children": 10}
            await stack.enter_async_context(aj.Runtime(**options, queues=queues))
        freeze_gc()  # As `actorjobs worker` does.
        await asyncio.sleep(args.settle)

        with record_reads() as reads:
            await asyncio.sleep(args.seconds)
        seconds = run_in_new_loop(partial(repeat, reads, url))  # This blocks the fleet's event loop.
        workers, database = (used / args.seconds for used in seconds)
        print(
            f"{phase}: {len(reads) / args.seconds:.1f} reads per second use {workers + database:.1%} of a core "
            f"({workers:.1%} in the workers, {database:.1%} in PostgreSQL)"
        )


async def measure_phases(args: argparse.Namespace) -> None:
    await measure("still", [86_400.0] * args.handlers, args)
    staggered = [args.wait * number / args.handlers for number in range(args.handlers)]
    rounds = int((args.settle + args.seconds) / args.wait) + 2
    await measure("busy", staggered + [args.wait] * args.handlers * rounds, args)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=positive_int, default=20)
    parser.add_argument("--handlers", type=positive_int, default=2000, help="the waiting handlers of all workers")
    parser.add_argument("--wait", type=positive_float, default=30.0, help="the seconds of a wait in the busy phase")
    parser.add_argument("--settle", type=positive_float, default=20.0, help="the seconds before each measurement")
    parser.add_argument("--seconds", type=positive_float, default=60.0, help="the duration of each measurement")
    args = parse(parser)
    if reason := missing([POSTGRESQL]):
        sys.exit(reason)
    logging.getLogger("actorjobs").setLevel(logging.ERROR)  # Every worker would warn that its slots are stuck.
    run_on_uvloop(measure_phases(args))


if __name__ == "__main__":
    main()
