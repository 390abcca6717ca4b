"""Jobs that use Django models."""

from __future__ import annotations

import threading
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.db import connections, transaction

import actorjobs as aj
from tests.integrations.django.shop.models import Order


@aj.job("shop:double", queue="emails")
async def double(n: int) -> int:
    return 2 * n


@aj.job("shop:save_draft", unique=aj.Unique(["page"], while_="queued", on_conflict="replace"))
async def save_draft(page: int, text: str) -> str:
    return text


@aj.job("shop:sum_totals")
async def sum_totals() -> int:
    return sum([order.total async for order in Order.objects.all()])


@aj.job("shop:count")
def count() -> int:
    return Order.objects.count()


@aj.job("shop:isolated", isolation="process")
def isolated() -> int:
    return Order.objects.count()


@aj.job("shop:dispatch_isolated", queue="isolated", isolation="process")
def dispatch_isolated() -> str:
    try:
        with transaction.atomic():
            double.dispatch_sync(1)
    except aj.InvalidOption as error:
        with transaction.atomic():
            transaction.on_commit(lambda: double.dispatch_sync(2))
        return str(error)
    return "dispatched"


@aj.job("shop:order")
async def order(total: int) -> None:
    await Order.objects.acreate(total=total)


@aj.job("shop:walk")
async def walk() -> list[int]:
    """Iterate over a query while other runs start and finish."""
    values = []
    async for row in Order.objects.order_by("total").aiterator(chunk_size=1):
        values.append(await (await count_async.dispatch()).result())
        values.append(row.total)
    return values


@aj.job("shop:undo")
async def undo() -> None:
    """Roll back this run's transaction after another run has written."""
    await sync_to_async(transaction.set_autocommit)(False)
    await (await order.dispatch(5)).result()
    await sync_to_async(transaction.rollback)()


used: list[Any] = []
"""The connections that the jobs below have used in this process."""


def use_connection() -> None:
    connection = connections["default"]
    connection.ensure_connection()
    connection.close_at = None  # as with CONN_MAX_AGE = None
    used.append(connection)


def count_open() -> int:
    return sum(connection.connection is not None for connection in used)


@aj.job("shop:count_async")
async def count_async() -> int:
    """Return the number of connections that other runs have open."""
    open_count = count_open()
    await sync_to_async(use_connection)()
    return open_count


@aj.job("shop:count_isolated", queue="isolated", isolation="process")
async def count_isolated() -> int:
    return await count_async()


CONCURRENT_RUNS = 8
barrier = threading.Barrier(CONCURRENT_RUNS)


@aj.job("shop:meet")
async def meet() -> None:
    """Finish only if `CONCURRENT_RUNS` runs use the database concurrently."""

    def query() -> None:
        use_connection()
        barrier.wait(60)

    await sync_to_async(query)()


has_started = threading.Event()
was_canceled = threading.Event()
release = threading.Event()


@aj.job("shop:linger")
async def linger() -> None:
    """Run a query that continues after the run is canceled."""

    def query() -> None:
        use_connection()
        has_started.set()
        release.wait(60)

    try:
        await sync_to_async(query)()
    finally:
        was_canceled.set()


SCHEDULES = [aj.Schedule("shop:nightly", job=double, payload={"n": 1}, cron="0 3 * * *")]


@aj.job("shop:count_logged")
def count_logged() -> int:
    """Return the number of queries that Django has logged for earlier runs."""
    logged = len(connections["default"].queries)
    Order.objects.count()
    return logged


@aj.job("shop:report")
async def report(ctx: aj.JobContext) -> str:
    await ctx.progress(0.5, "halfway")
    await ctx.write_stream("page")
    return "done"


@aj.job("shop:approve")
async def approve(ctx: aj.DurableContext) -> Any:
    return await ctx.wait_for("verdict")


@aj.job("shop:extend_batch", retry=aj.Retry(2, aj.Fixed(0)))
def extend_batch(ctx: aj.JobContext) -> None:
    """Add one run that commits, and one per attempt that rolls back."""
    ctx.batch.dispatch_sync(double, 0)
    with transaction.atomic():
        ctx.batch.dispatch_sync(double, ctx.attempt)
        transaction.set_rollback(True)
    if ctx.attempt == 1:
        raise aj.RetryLater(0)


@aj.job("shop:chain_in_atomic")
async def chain_in_atomic() -> None:
    """Roll back a chain that was dispatched on the worker's own event loop."""

    @transaction.atomic
    def roll_back() -> None:
        async_to_sync(aj.chain(double.step(1), double.step()).dispatch)()
        transaction.set_rollback(True)

    await sync_to_async(roll_back)()


@aj.job("shop:chain_isolated", queue="isolated", isolation="process")
async def chain_isolated() -> str:
    try:
        await chain_in_atomic()
    except aj.InvalidOption as error:
        return str(error)
    return "dispatched"
