"""The jobs in the stores and messages of each release. They stand for an application that an upgrade leaves as is."""

from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from pydantic import BaseModel, model_serializer

import actorjobs as aj

CREATED_AT = datetime(2026, 1, 1, tzinfo=UTC)
DELAY_SECONDS = 600
PAUSED_UNTIL = CREATED_AT + timedelta(seconds=DELAY_SECONDS)
ENCRYPTION_KEY = "dGhlIGtleSBvZiB0aGUgcmVsZWFzZSBmaXh0dXJlcy4="
UNIQUE_RULES = {
    "unique while active": aj.Unique(),
    "unique while queued": aj.Unique(["document"], while_="queued"),
    "unique per period": aj.Unique(period=3600),
}
"""Each kind of rule stores its key in another format."""

calls: list[str] = []
"""The side effects of the handlers in this process."""


class Row(BaseModel):
    number: int


class Meeting(BaseModel):
    starts_at: datetime
    room: str = "lobby"


MEETING = Meeting(starts_at=datetime(2026, 3, 28, 9, tzinfo=ZoneInfo("Europe/Berlin")))
"""A value with a named time zone and an unset field, neither of which is in its JSON."""


@aj.job("echo")
async def echo(text: str) -> str:
    calls.append(text)
    return text


@aj.job("append", queue="paused")
async def append(text: str, suffix: str) -> str:
    calls.append(text + suffix)
    return text + suffix


@aj.job("flaky", retries=1, retry_delay=DELAY_SECONDS)
async def flaky(ctx: aj.JobContext, text: str) -> str:
    if ctx.attempt == 1:
        raise ConnectionError("The first attempt fails.")
    calls.append(text)
    return text


@aj.job("stream")
async def stream(ctx: aj.JobContext[aj.types.Clock]) -> str:
    if not ctx.state:
        await ctx.write_stream("first")
        await ctx.checkpoint(page=7)
        await ctx.app.sleep(DELAY_SECONDS)  # The dump is taken now, as if the worker had been killed.
    await ctx.write_stream("second")
    return f"resumed at page {ctx.state['page']}"


@aj.job("order", messages={"approval": str})
async def order(ctx: aj.DurableContext, name: str) -> str:
    async def record(step: str) -> str:
        calls.append(f"{step} {name}")
        return step

    reserved = await ctx.step("reserve", record, "reserved")
    if name == "sleeping":
        await ctx.sleep("cool off", DELAY_SECONDS)
    approver = await ctx.wait_for("approval", str)
    return f"{reserved}, {await ctx.step('ship', record, 'shipped')}, approved by {approver}"


@aj.job("ledger", limits=aj.Ordered(by="account"), retries=1, retry_delay=DELAY_SECONDS)
async def ledger(ctx: aj.JobContext, account: str, entry: int) -> int:
    if entry == 1 and ctx.attempt == 1:
        raise ConnectionError("The later entries wait for this one.")
    calls.append(f"entry {entry}")
    return entry


@aj.job("insert", queue="paused", chunk=aj.Chunk(3, wait=1))
async def insert(rows: list[Row]) -> list[int]:
    calls.append(f"chunk {sorted(row.number for row in rows)}")
    return [row.number for row in rows]


@aj.job("summarize")
async def summarize(ctx: aj.JobContext) -> list[str]:
    calls.append("summary")
    return sorted([run.result async for run in ctx.batch.runs("succeeded")])


@aj.job("reindex", queue="paused")
async def reindex(document: int) -> int:
    calls.append(f"reindexed {document}")
    return document


@aj.job("transfer", limits=aj.Ordered(by="account", on_dead_letter="hold"))
async def transfer(ctx: aj.JobContext, account: str, entry: int) -> None:
    if entry == 1 and ctx.attempt == 1:
        raise aj.Fail("The dead letter holds its key.")
    calls.append(f"transfer {entry}")


@aj.job("trip")
async def trip(ctx: aj.DurableContext) -> None:
    async def record(step: str) -> None:
        if step == "pay":
            raise aj.Fail("The card was declined.")

    await ctx.step("book", record, "book")
    try:
        await ctx.step("pay", record, "pay")
    except aj.StepFailed:
        await ctx.compensate("unbook", record, "unbook")
        raise


@aj.job("rent", limits=aj.Ordered(by="car", on_dead_letter="hold"))
async def rent(ctx: aj.DurableContext, car: str) -> None:
    async def record(step: str) -> None:
        if step == "pay" and ctx.meta["case"] == "durable, key taken":
            raise aj.Fail("The reservation stands.")
        calls.append(f"{step} {car}")

    await ctx.step("reserve", record, "reserve")
    try:
        await ctx.step("pay", record, "pay")
    except aj.RunCanceled:
        await ctx.compensate("release", record, "release")
        raise


@aj.job("invite", retries=1, retry_delay=DELAY_SECONDS)
async def invite(ctx: aj.JobContext) -> None:
    await echo.options(queue="paused", idempotency_key="invitation", meta={"case": "child"}).dispatch("invited")
    if ctx.attempt == 1:
        raise ConnectionError("The parent is canceled while it waits for its retry.")


@aj.job("render", version=2, unique=aj.Unique())
async def render(document: int, locale: str = "en") -> None:
    """Do nothing. The unique key includes the version, and omits the default."""


@aj.job("meet", messages={"proposal": Meeting})
async def meet(ctx: aj.DurableContext, meeting: Meeting) -> list[Meeting]:
    async def book() -> Meeting:
        return meeting

    booked = await ctx.step("book", book)
    proposed = await ctx.wait_for("proposal", Meeting)
    if ctx.meta["case"] == "details, sleeping":
        await ctx.sleep("cool off", DELAY_SECONDS)
    return [meeting, booked, proposed]


@aj.job("price", unique=aj.Unique(["product"], on_conflict="replace"), retries=1, retry_delay=DELAY_SECONDS)
async def price(ctx: aj.JobContext, product: int, cents: int) -> int:
    if cents == 1 and ctx.attempt == 1:
        raise ConnectionError("The later price waits for this one.")
    return cents


@aj.job("sync", limits=aj.Concurrency(1, key="crm"))
async def sync(ctx: aj.JobContext[aj.types.Clock], contact: int) -> None:
    if contact == 1 and ctx.app.now() < PAUSED_UNTIL:
        raise aj.Snooze(DELAY_SECONDS, pause="crm")


@aj.job("move", limits=aj.Ordered(by="parcel"))
async def move(parcel: int, stop: int) -> None:
    if stop == 1:
        raise aj.Fail("The next stop overtakes this dead letter.")


class Change(BaseModel):
    email: str | None = None
    phone: str | None = None

    @model_serializer(mode="wrap")
    def omit_nulls(self, serialize):
        return {name: value for name, value in serialize(self).items() if value is not None}


@aj.job("update")
async def update(change: Change) -> Change:
    return change


class Export(aj.Job[Row, None]):
    name = "export"
    version = 2
    locale: str = "en"

    async def perform(self, payload: Row, ctx: aj.JobContext) -> None: ...


def make_runtime(store: str, clock: aj.types.Clock, namespace: str = "default") -> aj.Runtime:
    jobs = [
        echo,
        append,
        flaky,
        stream,
        order,
        ledger,
        insert,
        summarize,
        reindex,
        transfer,
        trip,
        render,
        rent,
        invite,
        meet,
        price,
        sync,
        move,
        update,
    ]
    return aj.Runtime(store=store, namespace=namespace, clock=clock, jobs=jobs, context=lambda: nullcontext(clock))


def make_encrypted_runtime(store: str, clock: aj.types.Clock, *, has_key: bool = True) -> aj.Runtime:
    keys = aj.Keys(ENCRYPTION_KEY) if has_key else None
    return aj.Runtime(store=store, namespace="encrypted", clock=clock, jobs=[meet], encryption=keys)
