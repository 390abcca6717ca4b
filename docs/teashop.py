"""A shop whose last hour passes in two minutes: what the pictures of the dashboard show, and a place to try it.

`python docs/teashop.py FILE` performs real runs on the SQLite store FILE, on a clock that hurries until it has reached
the present. Then it serves the dashboard, and the shop goes on at the usual pace."""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

import httpx
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._cli.deploy.dashboard import DEFAULT_PORT, create_dashboard, serve
from actorjobs._support.clock import SystemClock
from actorjobs.web import Dashboard, User

BACK = timedelta(minutes=62)
SPEED = 30.0
PEOPLE = ("ada", "grace", "linus", "margaret", "alan", "edsger", "barbara", "ken", "radia", "tim")
OUTAGE = range(23, 26)
"""How many minutes ago the mail server was away."""


class Hurried(SystemClock):
    """Begins an hour ago, and runs faster until it has caught up."""

    is_virtual = True  # so that the store's times are those of this clock, too

    def __init__(self) -> None:
        self._began, self._start = time.monotonic(), datetime.now(UTC) - BACK
        self.reaches_present = BACK.total_seconds() / (SPEED - 1)

    def monotonic(self) -> float:
        real = time.monotonic() - self._began
        return min(real, self.reaches_present) * SPEED + max(real - self.reaches_present, 0)

    def now(self) -> datetime:
        return self._start + timedelta(seconds=self.monotonic())

    @property
    def speed(self) -> float:
        return SPEED if time.monotonic() - self._began < self.reaches_present else 1.0

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / self.speed)

    def call_later(self, seconds: float, callback: Callable[[], object]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds / self.speed, callback)


clock = Hurried()
dice = random.Random(7)


def minutes_ago() -> float:
    """How far the shop is behind the present."""
    return (datetime.now(UTC) - clock.now()).total_seconds() / 60


class Order(BaseModel):
    order_id: int
    email: str


class Part(BaseModel):
    part: int
    of: int
    file: str


THRICE = aj.Retry(attempts=3, backoff=aj.Custom(8, 30))


@aj.job("mail:order-confirmation", queue="mail", retry=THRICE, title="order confirmation")
async def confirm(order: Order) -> str:
    await clock.sleep(0.3)
    if int(minutes_ago()) in OUTAGE:
        raise ConnectionRefusedError("smtp-2.example.org:25 refused the connection")
    return "250 accepted"


@aj.job("mail:delay-notice", queue="mail")
async def tell_delay(order: Order) -> str:
    await clock.sleep(0.34)
    return "250 accepted"


async def charge_card(order: Order) -> str:
    await clock.sleep(1.2)
    return f"payment-{order.order_id}"


async def reserve_stock(order: Order) -> int:
    await clock.sleep(0.6)
    return 3


async def book_parcel(order: Order) -> str:
    if order.order_id % 140 == 6:
        await clock.sleep(10)
        raise TimeoutError("the carrier did not answer within 10 s")
    await clock.sleep(1.1)
    return "parcel"


@aj.job("orders:fulfil", queue="orders", retry=aj.Retry(attempts=3, backoff=aj.Custom(30, 120)))
async def fulfil(order: Order, ctx: aj.JobContext) -> str:
    payment = await ctx.step("charge_card", charge_card, order)
    await ctx.step("reserve_stock", reserve_stock, order)
    if ctx.attempt == 2:
        await ctx.dispatch(tell_delay, order)
    await ctx.step("book_parcel", book_parcel, order)
    return payment


@aj.job("billing:invoice", queue="billing")
async def invoice(order_id: int, total: str) -> None:
    await clock.sleep(0.8)


@aj.job("images:resize", queue="images")
async def resize(file: str, width: int) -> None:
    await clock.sleep(dice.uniform(1, 3))


@aj.job("stock:count", queue="orders")
async def count_stock(item: str, left: int) -> None:
    await clock.sleep(0.1)


@aj.job("catalogue:import-part", queue="stock", retry=THRICE, display_fields=("part", "of"))
async def import_part(part: Part, ctx: aj.JobContext) -> int:
    for done in range(0, 1000, 100):
        await ctx.progress(done / 1000, f"{done} of 1000 products")
        await clock.sleep(2.4)
    if part.part in (39, 40, 92, 141):
        raise ValueError(f"product {part.part * 973} has no price")
    return 1000


@aj.job("search:rebuild", queue="stock")
async def rebuild() -> None: ...


@aj.job("mail:tell-buyers", queue="mail")
async def tell_buyers() -> None:
    await clock.sleep(0.3)


@aj.job("catalogue:clean-up", queue="stock")
async def clean_up() -> None: ...


@aj.job("catalogue:split", queue="stock")
async def split(ctx: aj.JobContext[aj.Runtime], file: str) -> int:
    await clock.sleep(1.2)
    async with ctx.app.batch("spring catalogue", then=rebuild, catch=tell_buyers, finally_=clean_up) as batch:
        for number in range(1, 241):
            await batch.dispatch(import_part, Part(part=number, of=240, file=file))
    return 240


@aj.job("reports:weekly", queue="stock")
async def report(day: str, format: str) -> None:
    await clock.sleep(40)


JOBS = [confirm, tell_delay, fulfil, invoice, resize, count_stock, import_part, rebuild, tell_buyers, clean_up]


def shop(store: str, **options: object) -> aj.Runtime:
    """The application of the shop."""

    @asynccontextmanager
    async def itself() -> AsyncGenerator[aj.Runtime]:
        yield runtime

    runtime = aj.Runtime(
        store=store,
        jobs=[*JOBS, split, report],
        queues={"mail": 20, "billing": 8, "orders": 10, "images": 4, "stock": 4},
        schedules=[
            aj.Schedule("reports:weekly", job=report, payload={"day": "monday", "format": "pdf"}, cron="0 7 * * 1"),
            aj.Schedule("images:nightly", job=resize, payload={"file": "all", "width": 800}, cron="30 3 * * *"),
        ],
        context=itself,
        **options,  # type: ignore[arg-type]
    )
    return runtime


async def sell(number: int) -> None:
    """What customers do, from the order after this one on."""
    while True:
        await clock.sleep(dice.expovariate(1 / 4.5))
        number += 1
        order, tenant = (
            Order(order_id=number, email=f"{dice.choice(PEOPLE)}@example.org"),
            dice.choice(("harbour", "hillside")),
        )
        with aj.tenant(tenant):
            await fulfil.dispatch(order, idempotency_key=f"order-{number}", tags=["christmas"])
            await confirm.dispatch(order)
            if dice.random() < 0.7:
                await invoice.dispatch(number, f"{dice.randint(8, 120)}.{dice.randint(10, 99)} EUR")
        if dice.random() < 0.3:
            await count_stock.dispatch(dice.choice(("kettle, blue", "green tea", "teapot")), dice.randint(2, 90))
        if number % 90 < 6:
            for width in (400, 800, 1600):
                await resize.dispatch(f"teapot-{number}.jpg", width)


async def count(runtime: aj.Runtime) -> None:
    """Write the figures of each minute, which workers do not do by themselves on a clock like this."""
    opened = runtime._opened
    assert opened is not None
    while True:
        await clock.sleep(10)
        await opened.counts.write()
        backlog = await runtime.store.queues.backlog()
        await runtime.store.statistics.record_backlog({name: one.ready for name, one in backlog.queues.items()})


async def operate(web: httpx.AsyncClient) -> None:
    """What people do in the dashboard."""

    async def at(minutes: float, act: Callable[[], Awaitable[object]]) -> None:
        await clock.sleep(max(0.0, minutes_ago() - minutes) * 60)
        await act()

    why = {"reason": "the tax service is down"}
    await at(60, lambda: web.post("/schedules/reports:weekly/pause"))
    await at(44, lambda: web.post("/queues/billing/pause", data=why))
    await at(20, lambda: split.dispatch("spring.csv"))


async def main(path: str) -> None:
    store = f"sqlite:///{path}"

    async def dana(request: object) -> User:
        return User(name="Dana")

    async with shop(store, clock=clock) as runtime:
        site = httpx.ASGITransport(Dashboard(runtime, authorize=dana))
        async with httpx.AsyncClient(transport=site, base_url="http://shop") as web:
            work = [asyncio.create_task(one) for one in (sell(1000), operate(web), count(runtime))]
            await asyncio.sleep(clock.reaches_present + 3)
            for one in work:
                one.cancel()
    async with shop(store) as runtime:
        selling = asyncio.create_task(sell(3000))  # a key of the last hour would make no run
        await serve(
            runtime, "127.0.0.1", DEFAULT_PORT, partial(create_dashboard, name="teashop", environment="production")
        )
        selling.cancel()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
