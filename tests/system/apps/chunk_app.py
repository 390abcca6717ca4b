"""A worker that inserts each chunk in one transaction, and dies at random points."""

from __future__ import annotations

import os
import signal

from pydantic import BaseModel
from sqlalchemy import text

import actorjobs as aj


class Row(BaseModel):
    n: int
    dies_at: str = ""


class Counter(aj.Actor):
    calls = 0


@aj.job("rows:insert", chunk=aj.Chunk(20, wait=0.02), retries=0)
async def insert(rows: list[Row], ctx: aj.JobContext) -> None:
    def reach(point: str) -> None:
        if any(row.dies_at == point and run.attempt == 1 for row, run in zip(rows, ctx.chunk, strict=True)):
            os.kill(os.getpid(), signal.SIGKILL)

    async with runtime.store.engine.begin() as connection:
        await connection.execute(text("INSERT INTO chunk_rows VALUES (:n)"), [{"n": row.n} for row in rows])
        reach("inserted")
        await ctx.complete_in(connection)
        reach("completed")
    reach("committed")


@aj.job("rows:count", queue="isolated", chunk=aj.Chunk(20), retries=0)
def count(rows: list[Row], ctx: aj.JobContext) -> list[int]:
    ctx.actor(Counter).calls += 1
    return [row.n for row in rows]


queues = {"default": 2, "isolated": aj.Queue(1, actor=Counter, isolation="process")}
runtime = aj.Runtime(jobs=[insert, count], queues=queues)
