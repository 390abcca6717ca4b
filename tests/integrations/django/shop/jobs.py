"""Jobs of actorjobs that use Django's models."""

from __future__ import annotations

import threading
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connections, transaction

import actorjobs as aj
from tests.integrations.django.shop.models import Order


@aj.job("shop:double", queue="mails")
async def double(n: int) -> int:
    return 2 * n


@aj.job("shop:upsert_counters")
async def upsert_counters() -> int:
    return sum([order.total async for order in Order.objects.all()])


@aj.job("shop:count")
def count() -> int:
    return Order.objects.count()


@aj.job("shop:isolated", isolation="process")
def isolated() -> int:
    return Order.objects.count()


@aj.job("shop:order")
async def order(total: int) -> None:
    await Order.objects.acreate(total=total)


@aj.job("shop:walk")
async def walk() -> list[int]:
    """Has other runs start and end while it reads."""
    found = []
    async for one in Order.objects.order_by("total").aiterator(chunk_size=1):
        found.append(await (await count_async.dispatch()).result())
        found.append(one.total)
    return found


@aj.job("shop:undo")
async def undo() -> None:
    """Roll back what this run has done. Another one has written meanwhile."""
    await sync_to_async(transaction.set_autocommit)(False)
    await (await order.dispatch(5)).result()
    await sync_to_async(transaction.rollback)()


used: list[Any] = []
"""The connections of the runs below, in their process."""


def use_connection() -> None:
    connection = connections["default"]
    connection.ensure_connection()
    connection.close_at = None  # as with CONN_MAX_AGE = None
    used.append(connection)


def count_open() -> int:
    return sum(one.connection is not None for one in used)


@aj.job("shop:count_async")
async def count_async() -> int:
    """How many connections other runs have open."""
    number = count_open()
    await sync_to_async(use_connection)()
    return number


@aj.job("shop:count_isolated", queue="isolated", isolation="process")
async def count_isolated() -> int:
    return await count_async()


EIGHT = 8
together = threading.Barrier(EIGHT)


@aj.job("shop:meet")
async def meet() -> None:
    """Ends if eight runs use the database at the same time."""

    def query() -> None:
        use_connection()
        together.wait(60)

    await sync_to_async(query)()


has_begun, was_canceled, may_end = threading.Event(), threading.Event(), threading.Event()


@aj.job("shop:linger")
async def linger() -> None:
    """Its query goes on when it is canceled."""

    def query() -> None:
        use_connection()
        has_begun.set()
        may_end.wait(60)

    try:
        await sync_to_async(query)()
    finally:
        was_canceled.set()


SCHEDULES = [aj.Schedule("shop:nightly", job=double, payload={"n": 1}, cron="0 3 * * *")]


@aj.job("shop:count_logged")
def count_logged() -> int:
    """How many queries Django has kept from earlier runs."""
    kept = len(connections["default"].queries)
    Order.objects.count()
    return kept
