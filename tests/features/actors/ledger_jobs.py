"""An actor with a database connection, and jobs that can fail between two writes."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable

import aiosqlite
from pydantic import BaseModel
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import create_async_engine

import actorjobs as aj


def insert(cents: int) -> str:
    return f"INSERT INTO ledger VALUES ({cents})"


class Clerk(aj.Actor):
    """An actor whose connection is bound to its thread, and is committed when it stops."""

    def on_start(self) -> None:
        self.db = sqlite3.connect(os.environ["LEDGER"])

    def on_stop(self) -> None:
        self.db.commit()
        self.db.close()


class CheckedClerk(Clerk):
    def is_alive(self) -> bool:
        if not self.db.in_transaction:
            self.db.execute("BEGIN")
        return True


class Cashier(aj.Actor):
    async def on_start(self) -> None:
        self.db = await aiosqlite.connect(os.environ["LEDGER"])

    async def on_stop(self) -> None:
        await self.db.commit()
        await self.db.close()


class AsyncClerk(aj.Actor):
    async def on_start(self) -> None:
        self.db = await create_async_engine(f"sqlite+aiosqlite:///{os.environ['LEDGER']}", poolclass=NullPool).connect()

    async def is_alive(self) -> bool:
        return await self.db.scalar(text("SELECT 1")) == 1

    async def on_stop(self) -> None:
        await self.db.commit()
        await self.db.close()


class Transfer(BaseModel):
    cents: int
    ending: str = "commit"


ERRORS: dict[str, Callable[[], Exception]] = {
    "error": ValueError,
    "snooze": lambda: aj.Snooze(600),
    "retry later": lambda: aj.RetryLater(600),
    "cancel": lambda: aj.Cancel("The account is closed."),
    "fail": lambda: aj.Fail("The account is closed."),
}


def book(ctx: aj.JobContext, transfer: Transfer) -> None:
    db = ctx.actor(Clerk).db
    if transfer.ending == "early error":
        raise ValueError
    db.execute(insert(-transfer.cents))
    if transfer.ending in ERRORS:
        raise ERRORS[transfer.ending]()
    db.execute(insert(transfer.cents))
    if transfer.ending == "commit":
        db.commit()


@aj.job("ledger:plain", retries=0)
def plain(transfer: Transfer, ctx: aj.JobContext) -> None:
    book(ctx, transfer)


@aj.job("ledger:durable", retries=0)
def durable(transfer: Transfer, ctx: aj.DurableContext) -> None:
    ctx.step_sync("book", book, ctx, transfer)


@aj.job("ledger:sleeper", retries=0)
def sleeper(transfer: Transfer, ctx: aj.DurableContext) -> None:
    book(ctx, transfer)
    ctx.sleep_sync("rest", 600)


@aj.job("ledger:async-durable", retries=0)
async def async_durable(transfer: Transfer, ctx: aj.DurableContext) -> None:
    async def write() -> None:
        db = ctx.actor(Cashier).db
        await db.execute(insert(-transfer.cents))
        await db.execute(insert(transfer.cents))
        if transfer.ending == "commit":
            await db.commit()

    await ctx.step("book", write)


class Deposit(aj.Job[Transfer, None]):
    name = "ledger:deposit"
    retries = 0

    async def perform(self, payload: Transfer, ctx: aj.JobContext) -> None:
        db = ctx.actor(AsyncClerk).db
        if payload.ending == "early error":
            raise ValueError
        await db.execute(text(insert(-payload.cents)))
        if payload.ending in ERRORS:
            raise ERRORS[payload.ending]()
        await db.execute(text(insert(payload.cents)))
        await db.commit()


@aj.job("ledger:chunk", retries=0, chunk=aj.Chunk(2))
def chunk(payloads: list[Transfer], ctx: aj.JobContext) -> list[Exception | None]:
    try:
        book(ctx, payloads[0])
    except ValueError as error:
        return [error]
    return [None]
