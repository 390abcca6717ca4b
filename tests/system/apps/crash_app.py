"""The application that is killed: every handler writes what it does to a file of its own, behind the runtime's back."""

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
    """What to do: work so long, fail so often first, or take the whole process down."""

    kind: str
    seconds: float = 0.0
    failures: int = 0


def note(event: str, ctx: aj.JobContext) -> None:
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
    note("start", ctx)
    try:
        if payload.kind == "killer":
            await asyncio.sleep(0.05)
            os._exit(9)
        until = time.monotonic() + payload.seconds
        while (left := until - time.monotonic()) > 0:
            await asyncio.sleep(min(0.05, left))
            note("tick", ctx)
        if ctx.failures < payload.failures:
            raise RuntimeError("as asked")
    except asyncio.CancelledError:
        note("canceled", ctx)
        raise
    note("end", ctx)
    return f"{ctx.run_id}/{ctx.attempt}"


@aj.job("crash:part", queue="work", retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.2)))
async def part(ctx: aj.JobContext, n: int = 0, children: int = 0) -> int:
    """A step of a chain, or a run of a batch, which may add others to it."""
    await asyncio.sleep(0.02)
    for child in range(children):
        assert ctx.batch is not None
        await ctx.batch.dispatch(part.options(idempotency_key=f"{ctx.run_id}/{child}"))
    if n == 1 and ctx.failures == 0:
        raise RuntimeError("as asked")
    return n + 1


@aj.job("crash:callback", queue="work")
async def callback(ctx: aj.JobContext) -> int:
    """How many runs of the batch have succeeded."""
    assert ctx.batch is not None
    return len([run async for run in ctx.batch.runs("succeeded")])


@aj.job("crash:order", queue="work", retry=aj.Retry(attempts=20, backoff=aj.Fixed(0.2)))
async def order(ctx: aj.JobContext) -> tuple[int, str | None, str | None]:
    """Steps, a sleep and two messages. Each step goes on after its effect, so that many are killed just there."""

    async def charge() -> None:
        note("start", ctx)
        await asyncio.sleep(0.2)

    async def book() -> int:
        async with runtime.store.engine.begin() as tx:
            row = {"run": ctx.run_id, "attempt": ctx.attempt}
            await tx.execute(text("INSERT INTO bookings VALUES (:run, :attempt)"), row)
            note("tick", ctx)
            await ctx.record_step_in(tx, ctx.attempt)
            await asyncio.sleep(0.01)  # no longer: on SQLite nobody else can write meanwhile
        await asyncio.sleep(0.2)
        return ctx.attempt

    async def ship() -> None:
        note("end", ctx)
        await asyncio.sleep(0.2)

    await ctx.step("charge", charge)
    booked = await ctx.step("book", book)
    await ctx.sleep(2)  # a run that sleeps for a second or less stays in its worker
    found = booked, await ctx.wait_for("part", str), await ctx.wait_for("part", str)
    await ctx.step("ship", ship)
    return found


PER_CUSTOMER, IN_ALL, PER_SECOND = 2, 6, 40


@aj.job(
    "crash:limited",
    queue="limited",
    retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.2)),
    limits=[
        aj.Concurrency(PER_CUSTOMER, by="customer"),
        aj.Concurrency(IN_ALL, key="crash-api"),
        aj.Rate(PER_SECOND, per=1, key="crash-api"),
    ],
)
async def limited(ctx: aj.JobContext, customer: int, seconds: float, failures: int = 0) -> None:
    note(f"start {customer}", ctx)
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        await asyncio.sleep(0.005)
        note("tick", ctx)
    if ctx.failures < failures:
        raise RuntimeError("as asked")


runtime = aj.Runtime(jobs=[work, part, callback, order, limited], queues={"work": 10, "limited": 10}, grace=10)
