"""The application of the crash tests.

Handlers log their effects to one file per process, independently of the runtime.
"""

from __future__ import annotations

import asyncio
import json
import os
import time

from pydantic import BaseModel
from sqlalchemy import text

import actorjobs as aj

_log = os.open(f"{os.environ.get('CRASH_EFFECTS', '/tmp')}/{os.getpid()}.jsonl", os.O_APPEND | os.O_CREAT | os.O_WRONLY)


class Work(BaseModel):
    """Instructions to work for `seconds`, fail `failures` times first, or kill the process."""

    kind: str
    seconds: float = 0.0
    failures: int = 0


def log_effect(event: str, ctx: aj.JobContext) -> None:
    line = {
        "event": event,
        "run": ctx.run_id,
        "attempt": ctx.attempt,
        "pid": os.getpid(),
        "mono": time.monotonic(),
        "wall": time.time(),
    }
    os.write(_log, json.dumps(line).encode() + b"\n")


@aj.job("crash:work", queue="work", retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.5)))
async def work(payload: Work, ctx: aj.JobContext) -> str:
    log_effect("start", ctx)
    try:
        if payload.kind == "killer":
            await asyncio.sleep(0.05)
            os._exit(9)
        deadline = time.monotonic() + payload.seconds
        while (left := deadline - time.monotonic()) > 0:
            await asyncio.sleep(min(0.05, left))
            log_effect("tick", ctx)
        if ctx.failures < payload.failures:
            raise RuntimeError("injected failure")
    except asyncio.CancelledError:
        log_effect("canceled", ctx)
        raise
    log_effect("end", ctx)
    return f"{ctx.run_id}/{ctx.attempt}"


@aj.job("crash:part", queue="work", retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.2)))
async def part(ctx: aj.JobContext, n: int, children: int = 0) -> int:
    """Run as a chain link or a batch member, and add `children` runs to the batch."""
    await asyncio.sleep(0.02)
    for child in range(children):
        assert ctx.batch is not None
        await ctx.batch.dispatch(part.options(idempotency_key=f"{ctx.run_id}/{child}"), 0)
    if n == 1 and ctx.failures == 0:
        raise RuntimeError("injected failure")
    return n + 1


@aj.job("crash:callback", queue="work")
async def callback(ctx: aj.JobContext) -> int:
    """Return the number of succeeded runs in the batch."""
    assert ctx.batch is not None
    return len([run async for run in ctx.batch.runs("succeeded")])


@aj.job("crash:order", queue="work", retry=aj.Retry(attempts=20, backoff=aj.Fixed(0.2)))
async def order(ctx: aj.DurableContext) -> tuple[int, str | None, str | None]:
    """Run three steps, sleep, and wait for two messages.

    Each step pauses after its effect, so that many kills happen before it is recorded.
    """

    async def charge() -> None:
        log_effect("start", ctx)
        await asyncio.sleep(0.2)

    async def book() -> int:
        async with runtime.store.engine.begin() as tx:
            row = {"run": ctx.run_id, "attempt": ctx.attempt}
            await tx.execute(text("INSERT INTO bookings VALUES (:run, :attempt)"), row)
            log_effect("tick", ctx)
            await ctx.record_step_in(tx, ctx.attempt)
            await asyncio.sleep(0.01)  # Keep this short, because it blocks other writers on SQLite.
        await asyncio.sleep(0.2)
        return ctx.attempt

    async def ship() -> None:
        log_effect("end", ctx)
        await asyncio.sleep(0.2)

    await ctx.step("charge", charge)
    booked = await ctx.step("book", book)
    await ctx.sleep("pause", 2)  # A sleep of one second or less would not suspend the run.
    result = (booked, await ctx.wait_for("part", str), await ctx.wait_for("part", str))
    await ctx.step("ship", ship)
    return result


PER_CUSTOMER = 2
TOTAL_CONCURRENCY = 6
PER_SECOND = 40


@aj.job(
    "crash:limited",
    queue="limited",
    retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.2)),
    limits=[
        aj.Concurrency(PER_CUSTOMER, by="customer"),
        aj.Concurrency(TOTAL_CONCURRENCY, key="crash-api"),
        aj.Rate(PER_SECOND, per=1, key="crash-api"),
    ],
)
async def limited(ctx: aj.JobContext, customer: int, seconds: float, failures: int = 0) -> None:
    log_effect(f"start {customer}", ctx)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        await asyncio.sleep(0.005)
        log_effect("tick", ctx)
    if ctx.failures < failures:
        raise RuntimeError("injected failure")


runtime = aj.Runtime(jobs=[work, part, callback, order, limited], queues={"work": 10, "limited": 10}, grace=10)
