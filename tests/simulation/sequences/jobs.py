"""The jobs of the applications. Each has a `note`, which an operator can edit."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import actorjobs as aj
from tests.simulation.sequences.world import DELAY, World

ONCE = aj.Retry(1)


def get_world() -> World:
    world: World = aj.current_context().app
    return world


def get_tick_item(meta: Mapping[str, Any]) -> str:
    return f"hour{datetime.fromisoformat(meta['tick']).hour}"


async def call_provider(item: str, amount: int = 1) -> None:
    get_world().call_provider(item, amount)


async def ship(ctx: aj.DurableContext, item: str) -> None:
    await ctx.step("ship", get_world().book, item, ctx.record_step_in)


def require_inputs(needs: list[str]) -> None:
    world = get_world()
    world.require(all(world.count_bookings(item) for item in needs), "continued without its inputs")


@aj.job("charge", retry=ONCE)
async def charge(ctx: aj.JobContext, item: str, note: str = "") -> None:
    await get_world().book(item, ctx.complete_in)


@aj.job("patient", retry=aj.Retry(2, aj.Fixed(DELAY)))
async def patient(ctx: aj.JobContext, item: str, note: str = "") -> None:
    await get_world().book(item, ctx.complete_in)


@aj.job("then", retry=ONCE)
async def then(ctx: aj.JobContext, item: str, needs: list[str], note: str = "") -> None:
    require_inputs(needs)
    await get_world().book(item, ctx.complete_in)


@aj.job("catch", retry=ONCE)
async def catch(item: str) -> None:
    """Do nothing, so that the operator can ignore this job."""


@aj.job("fill", retry=ONCE)
async def fill(item: str, note: str = "") -> None:
    """Fail between the two members of a batch."""
    async with get_world().runtime.batch("order", then=then.envelope("ship", ["a", "b"])) as batch:
        await batch.dispatch(charge.options(idempotency_key="a"), "a/ok")
        await call_provider(item)
        await batch.dispatch(charge.options(idempotency_key="b"), "b/ok")


@aj.job("parent", retry=ONCE)
async def parent(ctx: aj.DurableContext, item: str, needs: list[str], note: str = "") -> None:
    children = [await ctx.dispatch(name, charge, name) for name in needs]
    for child in children:
        await ctx.wait_for(child)
    require_inputs(needs)
    await ship(ctx, item)


@aj.job("fallback", retry=ONCE)
async def fallback(ctx: aj.DurableContext, item: str, second: str, note: str = "") -> None:
    """Charge a second card if the first card fails."""
    try:
        await ctx.wait_for(await ctx.dispatch("first", charge, "a/first"))
    except aj.RunFailed:
        await ctx.wait_for(await ctx.dispatch("second", charge, second))
    await ship(ctx, item)


@aj.job("marked", retry=ONCE)
async def marked(ctx: aj.DurableContext, item: str, note: str = "") -> None:
    """Mark the order as unpaid if its charge fails."""
    try:
        await ctx.wait_for(await ctx.dispatch("pay", charge, "a"))
    except aj.RunFailed as error:
        await ctx.options(shield=True).step("mark", call_provider, "mark/ok")
        raise aj.Fail("The payment failed.") from error
    await ship(ctx, item)


@aj.job("saga", retry=ONCE)
async def saga(ctx: aj.DurableContext, item: str, refunds_failure: bool, refund: str, note: str = "") -> None:
    await ctx.step("deposit", call_provider, "deposit/ok")
    try:
        await ship(ctx, item)
    except (aj.RunCanceled, aj.StepFailed) as error:
        if refunds_failure or isinstance(error, aj.RunCanceled):
            await ctx.compensate("refund", call_provider, refund, -1)
        raise


@aj.job("latest", retry=ONCE, unique=aj.Unique(by=["product"], while_="queued", on_conflict="replace"))
async def latest(item: str, product: int, price: int, note: str = "") -> None:
    world = get_world()
    world.call_provider(item)
    world.require(price >= world.facts.price, "older payload after newer")
    world.facts.price = price


@aj.job("tick", retry=ONCE)
async def tick(ctx: aj.JobContext, note: str = "") -> None:
    world = get_world()
    world.running_ticks += 1
    try:
        world.require(world.running_ticks == 1, "ticks overlap")
        await world.clock.sleep(1)
        await world.book(get_tick_item(ctx.meta), ctx.complete_in)
    finally:
        world.running_ticks -= 1
