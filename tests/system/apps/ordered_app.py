"""Ordered jobs that write a ledger exactly once."""

from __future__ import annotations

import asyncio

from sqlalchemy import Column, Integer, MetaData, Table, insert

import actorjobs as aj

ledger = Table(
    "ledger", MetaData(), Column("id", Integer, primary_key=True), Column("account", Integer), Column("number", Integer)
)


async def book(ctx: aj.JobContext, account: int, number: int) -> None:
    if number % 10 == 3 and ctx.attempt == 1:
        raise ConnectionError
    await asyncio.sleep(0.1)
    async with runtime.store.engine.begin() as tx:
        await tx.execute(insert(ledger).values(account=account, number=number))
        await ctx.complete_in(tx)


JOBS = [
    aj.job(f"accounts:{name}", queue=name, limits=aj.Ordered(by="account"), retries=20, retry_delay=0.2)(book)
    for name in ("deposit", "withdraw")
]
runtime: aj.Runtime = aj.Runtime(jobs=JOBS, queues={"deposit": 3, "withdraw": 3}, grace=0.05)
