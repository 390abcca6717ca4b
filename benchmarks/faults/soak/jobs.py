"""The jobs of the soak test. Handlers sleep instead of computing, to save CPU time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection

import actorjobs as aj
from benchmarks.faults.soak.evidence import INSERT_EFFECT, EventName, Item, record
from benchmarks.faults.soak.invariants import BATCH_SIZE, LIMIT

RETRY = aj.Retry(attempts=100, backoff=aj.Fixed(0.3))
"""A handler's own queries fail during a fault, and each failure uses up an attempt."""
TICK_SECONDS = 0.2
PROBE_QUEUE = "probe-{}"


class Work(BaseModel):
    """Instructions to work for `seconds`, after failing `failures` times."""

    item: Item
    key: int
    seconds: float = 0.0
    failures: int = 0

    def derive(self, kind: str, key: int = 0) -> Work:
        return self.model_copy(update={"item": Item(kind, key, self.item.number), "key": key})


def log(name: EventName, work: Work, ctx: aj.JobContext) -> None:
    record(name, work.item, ctx.run_id, ctx.attempt)


def pauses(work: Work, ctx: aj.JobContext) -> Iterator[float]:
    """Record the work, and yield each time that the handler must sleep."""
    log("started", work, ctx)
    deadline = time.monotonic() + work.seconds
    while (remaining := deadline - time.monotonic()) > 0:
        yield min(TICK_SECONDS, remaining)
        log("working", work, ctx)
    if ctx.failures < work.failures:
        log("ended", work, ctx)
        raise ConnectionError("Injected failure")


async def simulate(work: Work, ctx: aj.JobContext) -> None:
    for seconds in pauses(work, ctx):
        await asyncio.sleep(seconds)


async def write_effect(connection: AsyncConnection, work: Work, ctx: aj.JobContext) -> None:
    await connection.execute(text(INSERT_EFFECT), {**work.item._asdict(), "run": ctx.run_id, "attempt": ctx.attempt})
    log("ended", work, ctx)


async def hold_transaction() -> None:
    """Keep the transaction open, so that some faults hit it just before the commit."""
    await asyncio.sleep(0.05)


@aj.job("soak:plain", retry=RETRY)
async def plain(work: Work, ctx: aj.JobContext) -> None:
    await simulate(work, ctx)
    log("ended", work, ctx)


def block(work: Work, ctx: aj.JobContext) -> None:
    """Work in a thread, without checking for cancellation."""
    for seconds in pauses(work, ctx):
        time.sleep(seconds)
    log("ended", work, ctx)


sync = aj.job("soak:sync", retry=RETRY)(block)
sync_limited = aj.job(
    "soak:sync-limited", retry=RETRY, queue="keyed", limits=aj.Concurrency(LIMIT, by="key", key="sync-limited")
)(block)
sync_ordered = aj.job("soak:sync-ordered", retry=RETRY, queue="keyed", limits=aj.Ordered(by="key", key="sync-ordered"))(
    block
)


async def apply_once(work: Work, ctx: aj.JobContext) -> None:
    await simulate(work, ctx)
    async with runtime.store.engine.begin() as connection:
        await write_effect(connection, work, ctx)
        await ctx.complete_in(connection)
        await hold_transaction()


transactional = aj.job("soak:transactional", retry=RETRY)(apply_once)
unique = aj.job("soak:unique", retry=RETRY, unique=aj.Unique(by=["key"]))(apply_once)
limited = aj.job("soak:limited", retry=RETRY, queue="keyed", limits=aj.Concurrency(LIMIT, by="key", key="limited"))(
    apply_once
)
ordered = aj.job("soak:ordered", retry=RETRY, queue="keyed", limits=aj.Ordered(by="key", key="ordered"))(apply_once)


@aj.job("soak:chunked", retry=RETRY, queue="keyed", chunk=aj.Chunk(5, wait=1.0))
async def chunked(works: list[Work], ctx: aj.JobContext) -> None:
    members = list(zip(works, ctx.chunk, strict=True))
    for work, member in members:
        log("started", work, member)
    await asyncio.sleep(works[0].seconds)
    async with runtime.store.engine.begin() as connection:
        for work, member in members:
            await write_effect(connection, work, member)
        await ctx.complete_in(connection)
        await hold_transaction()


@aj.job("soak:batch", retry=RETRY)
async def fill_batch(work: Work, ctx: aj.JobContext) -> None:
    """Fill a batch slowly and without idempotency keys, so that a retry must resume it."""
    log("started", work, ctx)
    async with runtime.batch("soak", then=transactional.envelope(work.derive("callback"))) as batch:
        for key in range(BATCH_SIZE):
            await batch.dispatch(transactional, work.derive("member", key))
            await asyncio.sleep(work.seconds / BATCH_SIZE)
    log("ended", work, ctx)


@aj.job("soak:durable", retry=RETRY)
async def durable(work: Work, ctx: aj.DurableContext) -> None:
    """Run two transactional steps around a child run, a sleep, and a message."""

    async def apply_step(kind: str) -> None:
        step = work.derive(kind).model_copy(update={"failures": 0})
        await simulate(step, ctx)
        async with runtime.store.engine.begin() as connection:
            await write_effect(connection, step, ctx)
            await ctx.record_step_in(connection, None)
            await hold_transaction()

    async def dispatch_child() -> None:
        await ctx.dispatch(transactional, work.derive("child"))
        await asyncio.sleep(work.seconds)

    await ctx.step("reserve", apply_step, "reserve")
    await ctx.step("dispatch", dispatch_child)
    await ctx.sleep("pause", 1.5)  # A sleep of one second or less would not suspend the run.
    await ctx.wait_for("approval", bool)
    await ctx.step("ship", apply_step, "ship")


JOBS: dict[str, Any] = {
    "plain": plain,
    "sync": sync,
    "sync-limited": sync_limited,
    "sync-ordered": sync_ordered,
    "transactional": transactional,
    "unique": unique,
    "limited": limited,
    "ordered": ordered,
    "chunked": chunked,
    "batch": fill_batch,
    "durable": durable,
}
HOSTS = 5
QUEUES = {"default": 20, "keyed": 10}
ALL_QUEUES = QUEUES | {PROBE_QUEUE.format(host): 1 for host in range(HOSTS)}

runtime: aj.Runtime = aj.Runtime(jobs=list(JOBS.values()), queues=ALL_QUEUES)
