"""A small application whose effects show whether a command has repeated, revived, or skipped work."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness

failing: set[str] = set()
"""The items whose effect fails."""
effects: list[str] = []
"""Every effect in order, as a ledger without deduplication would record it."""
keys: list[str] = []
"""The `ctx.idempotency_key` of each effect."""

job = partial(aj.job, retry=aj.Retry(attempts=1))
KEEP_LATEST = aj.Unique(by=["product"], while_="queued", on_conflict="replace")


def check(item: str) -> None:
    if item in failing:
        raise ConnectionError(f"{item} is unavailable.")


async def perform(item: str) -> None:
    check(item)
    effects.append(item)
    keys.append(aj.current_context().idempotency_key)


charge = job("shop:charge")(perform)
post = job("shop:post", limits=aj.Ordered())(perform)
ledger = job("shop:ledger", limits=aj.Ordered(on_dead_letter="hold"))(perform)
account = job("shop:account", unique=aj.Unique())(perform)


@job("shop:price", unique=KEEP_LATEST)
async def price(product: int, item: str) -> None:
    await perform(item)


@job("shop:stock", unique=KEEP_LATEST, limits=aj.Ordered(key="warehouse"))
async def stock(product: int, item: str) -> None:
    await perform(item)


@job("shop:alert")
async def alert(failure: aj.Failure) -> None:
    await perform("alert")


@job("shop:order")
async def order(ctx: aj.DurableContext, items: list[str]) -> None:
    for child in [await ctx.dispatch(item, charge, item) for item in items]:
        await ctx.wait_for(child)
    await ctx.step("ship", perform, "ship")


@job("shop:statement")
async def statement(ctx: aj.DurableContext, items: list[str]) -> None:
    children = [await ctx.dispatch(item, post, item) for item in items]
    await ctx.gather(*(ctx.wait_for(child) for child in children))
    await ctx.step("send", perform, "send")


@job("shop:fallback")
async def fallback(ctx: aj.DurableContext) -> None:
    try:
        await ctx.wait_for(await ctx.dispatch("first", charge, "first card"))
    except aj.RunFailed:
        await ctx.wait_for(await ctx.dispatch("second", charge, "second card"))


@job("shop:saga", on_failure=alert)
async def saga(ctx: aj.DurableContext, shield: bool = False) -> None:
    await ctx.step("deposit", perform, "deposit")
    check("bug")
    try:
        await ctx.options(shield=shield).step("ship", perform, "ship")
    except aj.RunCanceled:
        await ctx.compensate("refund", perform, "refund")
        raise


@job("shop:refunding")
async def refunding(ctx: aj.DurableContext) -> None:
    """Compensate through a child run, which is not awaited."""

    async def refund() -> None:
        await charge.dispatch("refund")

    try:
        await ctx.sleep("delivery", 3600)
    except aj.RunCanceled:
        await ctx.compensate("refund", refund)
        raise


@job("shop:notify")
async def notify(ctx: aj.DurableContext, keyed: bool = False) -> None:
    """Dispatch a receipt without waiting for it."""
    await ctx.step("start", check, "start")
    if "skip receipt" not in failing:
        await ctx.dispatch("receipt", charge.options(idempotency_key="receipt") if keyed else charge, "receipt")
    await ctx.step("finish", perform, "finish")


@job("shop:plain")
async def plain() -> None:
    await charge.dispatch("receipt")
    await perform("finish")


@job("shop:billing")
async def billing(mode: str = "") -> None:
    """Dispatch a keyed charge, and a keyed receipt that waits for it."""
    payment = await charge.options(
        idempotency_key="payment",
        delay=20,
        expires_in=1 if mode == "expire" and failing else None,
        on_failed_key="new" if mode == "new" else None,
    ).dispatch("payment")
    await charge.options(idempotency_key="receipt", after=payment).dispatch("receipt")
    if mode == "cancel" and failing:
        await payment.cancel()
    check("billing")


@job("shop:reprice")
async def reprice(ctx: aj.DurableContext, item: str, delay: float = 0) -> None:
    await ctx.wait_for(await ctx.dispatch("price", price.options(delay=delay), 1, item))
    await ctx.step("announce", perform, "announce")


@job("shop:signup")
async def signup(ctx: aj.DurableContext, name: str) -> None:
    await ctx.wait_for(await ctx.dispatch("account", account.options(delay=50), "account"))
    await ctx.step("welcome", perform, name)


@job("shop:best-effort")
async def best_effort(ctx: aj.DurableContext, item: str) -> None:
    with suppress(aj.RunFailed):
        await ctx.wait_for(await ctx.dispatch("entry", ledger, item))


@job("shop:import")
async def import_pages(ctx: aj.JobContext, pages: str) -> None:
    for index in range(ctx.state.get("done", 0), len(pages)):
        await ctx.write_stream(pages[index])
        await perform(pages[index])
        await ctx.checkpoint(done=index + 1)


@job("shop:fetch")
async def fetch_pages() -> str:
    return "abc" if failing else "xyz"


@job("shop:durable-import")
async def import_durably(ctx: aj.DurableContext, pages: str) -> None:
    await ctx.step("import", import_pages.__wrapped__, ctx, pages)


@job("shop:checkout")
async def checkout(ctx: aj.DurableContext, address: str, compensates: bool = True) -> None:
    await ctx.step("charge", perform, "charge")
    try:
        await ctx.step("ship", perform, address)
    except aj.RunCanceled:
        if compensates:
            await ctx.compensate("refund", perform, "refund")
        raise


@job("shop:parcel")
async def parcel(ctx: aj.DurableContext) -> None:
    address = await ctx.step("address", lambda: "old address" if failing else "new address")
    await ctx.dispatch("ship", charge.options(delay=60), address)
    await ctx.step("invoice", perform, "invoice")


@job("shop:keyed-parcel")
async def keyed_parcel(ctx: aj.DurableContext, later_address: str) -> None:
    async def ship() -> None:
        await charge.options(delay=60, idempotency_key="parcel").dispatch("old address" if failing else later_address)

    await ctx.step("ship", ship)
    await ctx.step("invoice", perform, "invoice")


digest = job("shop:digest", unique=aj.Unique(period=86400))(perform)

JOBS = (
    *(fetch_pages, import_pages, import_durably, checkout, parcel, keyed_parcel, digest),
    *(charge, post, ledger, account, price, stock, alert, order, statement),
    *(fallback, saga, refunding, notify, plain, billing, reprice, signup, best_effort),
)


class Shop:
    """The application on a harness, with the steps that an operator's stories have in common."""

    def __init__(self, harness: JobHarness) -> None:
        self.runtime = harness.runtime
        self.runs = harness.runtime.runs
        self.clock = harness.clock
        self._harness = harness

    async def work(self, seconds: float = 5) -> None:
        await self._harness.advance(seconds)

    async def fail(self, dispatch: Awaitable[aj.RunHandle[Any]], *items: str, seconds: float = 5) -> aj.RunHandle[Any]:
        """Perform a dispatch during an outage of these items, which then ends."""
        failing.update(items)
        handle = await dispatch
        await self.work(seconds)
        failing.clear()
        return handle

    async def recover(self, **options: Any) -> aj.admin.BulkResult:
        """Retry all dead letters, as the guide recommends after an outage."""
        result = await self.runs.retry_many(everything=True, **options)
        await self.work()
        return result

    async def find(self, item: str) -> aj.types.Run:
        """Return the first run whose payload has this item."""
        *_, run = await self.runs.list(payload={"item": item})
        return run

    async def state(self, handle: aj.RunHandle[Any]) -> str:
        return (await handle.run()).state.value

    async def advice(self, run_id: str) -> str:
        return " ".join((await self.runs.explain(run_id)).reasons)

    async def audited(self, action: str) -> list[str]:
        return [entry.target for entry in await self.runtime.audit.list(action=action)]

    async def assert_obsolete(self, run_id: str, reason: str) -> None:
        """Check that every command and all advice give the same reason to refuse a run, which has no effect."""
        before = list(effects)
        for command in (self.runs.retry, self.runs.replay):
            with pytest.raises((aj.RunStateConflict, aj.DuplicateRun), match=f"obsolete, because .*{reason}"):
                await command(run_id)
        run = await self.runs.get(run_id)
        item = run.payload.get("item")
        if run.replayed_as is None:
            for command in (self.runs.retry_many, self.runs.replay_many):
                result = await command(job=run.job, state=run.state, payload=item and {"item": item})
                assert reason in dict(result.failed)[run_id]
        assert reason in await self.advice(run_id)
        await self.work()
        assert effects == before
