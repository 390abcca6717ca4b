"""The types of a durable handler's operations."""

from __future__ import annotations

from datetime import datetime
from typing import assert_type
from uuid import UUID

from pydantic import BaseModel

import actorjobs as aj
from actorjobs.types import Received, RunKey


class Order(BaseModel):
    id: int


async def charge(order: Order) -> str:
    return f"payment-{order.id}"


def weigh(order: Order) -> float:
    return float(order.id)


@aj.job("orders:pack")
async def pack(order: Order) -> int:
    return order.id


@aj.job("orders:fulfill")
async def fulfill(ctx: aj.DurableContext, order: Order) -> bool:
    assert_type(await ctx.step("charge", charge, order), str)
    assert_type(await ctx.options(timeout=5).step("weigh", weigh, order), float)
    assert_type(await ctx.now("paid at"), datetime)
    assert_type(ctx.uuid("invoice"), UUID)
    assert_type(await ctx.wait_for("approval", Order), Order)
    assert_type(await ctx.wait_for("approval", Order, timeout=5), Order | None)
    parcel = await ctx.dispatch("pack", pack, order)
    assert_type(await ctx.wait_for(parcel), int)
    assert_type(await ctx.wait_any("outcome", "withdrawn", parcel), Received)
    assert_type(await ctx.gather(charge(order), charge(order)), tuple[str, str])
    assert_type(await ctx.gather(*(ctx.step(f"charge {n}", charge, order) for n in range(3))), list[str])
    return True


@aj.job("orders:count")
def count(ctx: aj.DurableContext, number: int) -> float:
    assert_type(ctx.wait_for_sync(ctx.dispatch_sync("pack", pack, Order(id=number))), int)
    return ctx.step_sync("weigh", weigh, Order(id=number))


class Fulfill(aj.DurableJob[Order, str]):
    name = "orders:fulfill-class"

    async def perform(self, payload: Order, ctx: aj.DurableContext) -> str:
        return await ctx.step("charge", charge, payload)


async def dispatch() -> None:
    assert_type(await fulfill.dispatch(Order(id=7)), aj.RunHandle[bool])
    assert_type(await count.dispatch(7), aj.RunHandle[float])
    assert_type(Fulfill.key("order-7"), RunKey)
