"""Durable jobs that use Django."""

from __future__ import annotations

from typing import Any

from asgiref.sync import sync_to_async
from django.db import connections, transaction

import actorjobs as aj
from tests.integrations.django.shop.models import Order

RETRY = aj.Retry(attempts=2, backoff=aj.Fixed(0))


@aj.job("shop:welcome")
def welcome() -> None: ...


def send(kind: str) -> str:
    """Dispatch a job or enqueue a Django task, and return the run ID."""
    if kind == "job":
        return welcome.dispatch_sync().id
    from tests.integrations.django.errands.tasks import add

    return add.enqueue(1, 2).id


@aj.job("shop:send_between_steps")
def send_between_steps(ctx: aj.DurableContext, kind: str) -> None:
    ctx.step_sync("account", lambda: 7)
    send(kind)


@aj.job("shop:send_in_step", retry=RETRY)
def send_in_step(ctx: aj.DurableContext, kind: str) -> int:
    def send_then_fail_once() -> int:
        send(kind)
        if not ctx.step_failures:
            raise ConnectionError
        return ctx.step_failures

    failures = ctx.step_sync("send", send_then_fail_once)
    ctx.wait_for_sync("resume")
    return failures


@aj.job("shop:atomic_around_step")
def atomic_around_step(ctx: aj.DurableContext) -> None:
    with transaction.atomic():
        ctx.step_sync("order", lambda: Order.objects.create(total=1).total)


@aj.job("shop:atomic_in_step", retry=RETRY)
def atomic_in_step(ctx: aj.DurableContext) -> int:
    @transaction.atomic
    def place_order() -> None:
        Order.objects.create(total=1)
        welcome.dispatch_sync()
        if not ctx.step_failures:
            raise ConnectionError

    ctx.step_sync("order", place_order)
    return ctx.step_sync("count", Order.objects.count)


@aj.job("shop:atomic_in_async_step")
async def atomic_in_async_step(ctx: aj.DurableContext) -> int:
    @sync_to_async
    @transaction.atomic
    def place_order() -> None:
        Order.objects.create(total=1)

    await ctx.step("order", place_order)
    return await ctx.step("count", Order.objects.acount)


@aj.job("shop:query_in_thread")
async def query_in_thread(ctx: aj.DurableContext) -> int:
    """Query in a `def` step, and return the number of connections that it left open."""

    def query() -> None:
        Order.objects.count()
        used.append(connections["default"])

    used: list[Any] = []
    await ctx.step("query", query)
    return sum(connection.connection is not None for connection in used)


JOBS = [query_in_thread, welcome, send_between_steps, send_in_step, atomic_around_step, atomic_in_step]
