"""An actor with a database connection, and jobs that can fail between two writes."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable

from pydantic import BaseModel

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
    if transfer.ending == "suspend":
        ctx.sleep_sync("rest", 600)


@aj.job("ledger:chunk", retries=0, chunk=aj.Chunk(2))
def chunk(transfers: list[Transfer], ctx: aj.JobContext) -> list[Exception | None]:
    try:
        book(ctx, transfers[0])
    except ValueError as error:
        return [error]
    return [None]
