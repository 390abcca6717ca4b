"""The jobs of the applications. Each has a `note`, which an operator can edit."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from pydantic import BaseModel
from sqlalchemy.orm import Session

import actorjobs as aj
from tests.simulation.sequences.world import DELAY, World

ONCE = aj.Retry(1)
DAY = timedelta(days=1)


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


@aj.job("alert", retry=ONCE)
async def alert(item: str, note: str = "") -> None:
    await call_provider(item)


@aj.job("bad_row", retry=ONCE)
async def bad_row(item: str, note: str = "") -> None:
    raise aj.Fail("The price is not a number.")


@aj.job("campaign", retry=ONCE)
async def campaign(item: str, note: str = "") -> None:
    """Fail between two members that have no idempotency keys."""
    world = get_world()
    async with world.runtime.batch("campaign") as batch:
        if "a/ok" not in world.facts.deleted:  # A dispatch is new work once its run was deleted.
            await batch.dispatch(charge, "a/ok")
        await call_provider(item)
        await batch.dispatch(charge, "b")


@aj.job("billing", retry=ONCE)
async def billing(item: str, note: str = "") -> None:
    """Fail between two keyed children."""
    if "a" not in get_world().facts.deleted:  # A dispatch is new work once its run was deleted.
        await charge.options(idempotency_key="a").dispatch("a")
    await call_provider(item)
    await charge.options(idempotency_key="b").dispatch("b")


class Letter(BaseModel):
    item: str
    note: str = ""


@aj.job("newsletter", retry=ONCE, chunk=aj.Chunk(4, wait=0.5))
async def newsletter(letters: list[Letter], ctx: aj.JobContext) -> None:
    world = get_world()
    sent = []
    results: list[Exception | None] = []
    for letter, member in zip(letters, ctx.chunk, strict=True):
        try:
            world.call_provider(letter.item, key=member.idempotency_key)
        except TimeoutError as error:
            results.append(error)
        else:
            results.append(None)
            sent.append(letter.item)
    await world.add_rows(sent, partial(ctx.complete_in, result=results))


@aj.job("post", retry=ONCE, limits=aj.Ordered(by="account", on_dead_letter="hold"))
async def post(ctx: aj.JobContext, item: str, account: int, earlier: list[str], note: str = "") -> None:
    world = get_world()
    await world.book(item, ctx.complete_in)
    world.require(all(world.count_bookings(other) for other in set(earlier) - world.facts.withdrawn), "out of order")


@aj.job("digest", retry=ONCE, unique=aj.Unique(by=["user"], period=DAY))
async def digest(ctx: aj.JobContext, item: str, user: int, note: str = "") -> None:
    world = get_world()
    if not (world.facts.deleted and world.count_bookings(item)):  # Deleting the succeeded run ends the throttling.
        await world.book(item, ctx.complete_in)


@aj.job("import", retry=ONCE)
async def import_pages(ctx: aj.JobContext, item: str, note: str = "") -> None:
    """Fail on the second page. Each edit names another file, whose pages are other work."""
    world = get_world()
    edits = len(world.facts.labels.get(note, ""))
    pages = [f"{edits}:0/ok", f"{edits}:1"]
    for number in range(ctx.state.get("next_page", 0), len(pages)):
        world.call_provider(pages[number], key=pages[number])
        await world.add_rows([pages[number]], lambda _: world.clock.sleep(0))
        await ctx.checkpoint(next_page=number + 1)
    require_inputs(pages)
    await world.book(item, ctx.complete_in)


@aj.job("answer", retry=ONCE)
async def answer(ctx: aj.JobContext, item: str, note: str = "") -> None:
    await ctx.write_stream("start")
    await call_provider(item)
    await ctx.write_stream("end")
    await get_world().book(item, ctx.complete_in)


@aj.job("outbox", retry=ONCE)
async def outbox(ctx: aj.JobContext, item: str, note: str = "") -> None:
    async def record(session: Session) -> None:
        await then.options(tx=session).dispatch("receipt", [item])
        await ctx.complete_in(session)

    await get_world().book(item, record)


@aj.job("refund", retry=ONCE)
async def refund(ctx: aj.JobContext, failure: aj.Failure) -> None:
    world = get_world()
    if not (world.count_bookings("ship") or world.count_bookings("refund")):
        await world.book("refund", ctx.complete_in)


@aj.job("shipment", retry=ONCE, on_failure=refund)
async def shipment(ctx: aj.JobContext, item: str, note: str = "") -> None:
    world = get_world()
    if not world.count_bookings("refund"):
        await world.book(item, ctx.complete_in)


@aj.job("invoice", retry=ONCE, limits=aj.Concurrency(1, by="tenant"))
async def invoice(ctx: aj.JobContext, item: str, note: str = "") -> None:
    world = get_world()
    world.require(ctx.tenant == item, "ran as another tenant")
    await world.book(item, ctx.complete_in)


@aj.job("export", retry=ONCE, queue="old")
async def old_export(item: str, mail: str, note: str = "") -> None:
    await call_provider(item)


def rename_mail(payload: dict[str, Any], _version: int) -> dict[str, Any]:
    return {"email" if name == "mail" else name: value for name, value in payload.items()}


@aj.job("export", retry=ONCE, queue="new", version=2, upcast=rename_mail)
async def export(ctx: aj.JobContext, item: str, email: str, note: str = "") -> None:
    await get_world().book(item, ctx.complete_in)


@aj.job("approval", retry=ONCE, messages={"decision": bool}, deadline=DAY)
async def approval(ctx: aj.DurableContext, item: str, note: str = "") -> None:
    await ctx.step("ask", call_provider, "ask")
    decision = await ctx.wait_for("decision", bool, timeout=DAY / 2)
    get_world().require(decision, "continued without its inputs")
    await ship(ctx, item)


@aj.job("reminder", retry=ONCE, deadline=DAY)
async def reminder(ctx: aj.DurableContext, item: str, note: str = "") -> None:
    await ship(ctx, item)


@aj.job("subscription", retry=ONCE)
async def subscription(ctx: aj.DurableContext, item: str, month: int = 1, note: str = "") -> None:
    """Fail in the second of three months."""
    await ship(ctx, "month1/ok" if month == 1 else f"month{month}")
    world = get_world()
    world.require(item not in world.facts.canceled, "performed after cancel")
    if month < 3:
        await ctx.sleep("period", 2)
        raise aj.ContinueAsNew(item, month=month + 1)


async def look_up_parcel() -> str:
    return "parcel/new" if "correct the address" in get_world().facts.events else "parcel/old"


@aj.job("fulfill", retry=ONCE)
async def fulfill(ctx: aj.DurableContext, item: str, note: str = "") -> None:
    """Fail while the parcel is still waiting."""
    parcel = await ctx.step("address", look_up_parcel)
    await ctx.dispatch("parcel", charge.options(delay=DELAY), parcel)
    await ship(ctx, item)
