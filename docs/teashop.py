"""Simulate a shop, to take dashboard screenshots or to try the dashboard.

`python docs/teashop.py FILE` performs real runs on the SQLite store FILE. An
accelerated clock covers the past hour in about two minutes. The script then serves the
dashboard while the shop continues in real time.
"""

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

HISTORY = timedelta(minutes=62)
SPEED = 30.0
PEOPLE = ("ada", "grace", "linus", "margaret", "alan", "edsger", "barbara", "ken", "radia", "tim")
OUTAGE = range(23, 26)
"""The mail server outage, in minutes before the present."""


class FastForwardClock(SystemClock):
    """A clock that starts an hour ago and runs fast until it reaches the present."""

    is_virtual = True  # Makes the store use this clock for its timestamps.

    def __init__(self) -> None:
        self._real_start = time.monotonic()
        self._start = datetime.now(UTC) - HISTORY
        self.catch_up_seconds = HISTORY.total_seconds() / (SPEED - 1)

    def monotonic(self) -> float:
        real = time.monotonic() - self._real_start
        return min(real, self.catch_up_seconds) * SPEED + max(real - self.catch_up_seconds, 0)

    def now(self) -> datetime:
        return self._start + timedelta(seconds=self.monotonic())

    @property
    def speed(self) -> float:
        return SPEED if time.monotonic() - self._real_start < self.catch_up_seconds else 1.0

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / self.speed)

    def call_later(self, seconds: float, callback: Callable[[], object]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds / self.speed, callback)


clock = FastForwardClock()
rng = random.Random(7)


def minutes_ago() -> float:
    """Return the number of minutes that the shop's clock is behind real time."""
    return (datetime.now(UTC) - clock.now()).total_seconds() / 60


class Order(BaseModel):
    order_id: int
    email: str


class Part(BaseModel):
    part: int
    of: int
    file: str


THREE_ATTEMPTS = aj.Retry(attempts=3, backoff=aj.Custom(8, 30))


@aj.job("mail:order-confirmation", queue="mail", retry=THREE_ATTEMPTS, title="order confirmation")
async def confirm(order: Order) -> str:
    await clock.sleep(0.3)
    if int(minutes_ago()) in OUTAGE:
        raise ConnectionRefusedError("smtp-2.example.org:25 refused the connection")
    return "250 accepted"


@aj.job("mail:delay-notice", queue="mail")
async def send_delay_notice(order: Order) -> str:
    await clock.sleep(0.34)
    return "250 accepted"


async def charge_card(order: Order) -> str:
    await clock.sleep(1.2)
    return f"payment-{order.order_id}"


async def reserve_stock(order: Order) -> int:
    await clock.sleep(0.6)
    return 3


async def book_parcel(order: Order, ctx: aj.DurableContext) -> str:
    if ctx.step_failures == 1:
        await ctx.dispatch(send_delay_notice, order)
    if order.order_id % 140 == 6:
        await clock.sleep(10)
        raise TimeoutError("the carrier API timed out after 10 s")
    await clock.sleep(1.1)
    return "parcel"


@aj.job("orders:fulfill", queue="orders", retry=aj.Retry(attempts=3, backoff=aj.Custom(30, 120)))
async def fulfill(order: Order, ctx: aj.DurableContext) -> str:
    payment = await ctx.step("charge_card", charge_card, order)
    await ctx.step("reserve_stock", reserve_stock, order)
    await ctx.step("book_parcel", book_parcel, order, ctx)
    return payment


@aj.job("billing:invoice", queue="billing")
async def invoice(order_id: int, total: str) -> None:
    await clock.sleep(0.8)


@aj.job("images:resize", queue="images")
async def resize(file: str, width: int) -> None:
    await clock.sleep(rng.uniform(1, 3))


@aj.job("stock:count", queue="orders")
async def count_stock(item: str, left: int) -> None:
    await clock.sleep(0.1)


@aj.job("catalog:import-part", queue="stock", retry=THREE_ATTEMPTS, display_fields=("part", "of"))
async def import_part(part: Part, ctx: aj.JobContext) -> int:
    for done in range(0, 1000, 100):
        await ctx.progress(done / 1000, f"{done} of 1000 products")
        await clock.sleep(2.4)
    if part.part in (39, 40, 92, 141):
        raise ValueError(f"product {part.part * 973} has no price")
    return 1000


@aj.job("search:rebuild", queue="stock")
async def rebuild() -> None: ...


@aj.job("mail:notify-buyers", queue="mail")
async def notify_buyers() -> None:
    await clock.sleep(0.3)


@aj.job("catalog:clean-up", queue="stock")
async def clean_up() -> None: ...


@aj.job("catalog:split", queue="stock")
async def split(ctx: aj.JobContext[aj.Runtime], file: str) -> int:
    await clock.sleep(1.2)
    async with ctx.app.batch("spring catalog", then=rebuild, catch=notify_buyers, finally_=clean_up) as batch:
        for number in range(1, 241):
            await batch.dispatch(import_part, Part(part=number, of=240, file=file))
    return 240


@aj.job("reports:weekly", queue="stock")
async def report(day: str, format: str) -> None:
    await clock.sleep(40)


JOBS = [
    confirm,
    send_delay_notice,
    fulfill,
    invoice,
    resize,
    count_stock,
    import_part,
    rebuild,
    notify_buyers,
    clean_up,
]


def shop(store: str, **options: object) -> aj.Runtime:
    """Create the shop's runtime."""

    @asynccontextmanager
    async def app_context() -> AsyncGenerator[aj.Runtime]:
        yield runtime

    runtime = aj.Runtime(
        store=store,
        jobs=[*JOBS, split, report],
        queues={"mail": 20, "billing": 8, "orders": 10, "images": 4, "stock": 4},
        schedules=[
            aj.Schedule("reports:weekly", job=report, payload={"day": "monday", "format": "pdf"}, cron="0 7 * * 1"),
            aj.Schedule("images:nightly", job=resize, payload={"file": "all", "width": 800}, cron="30 3 * * *"),
        ],
        context=app_context,
        **options,  # type: ignore[arg-type]
    )
    return runtime


async def sell(number: int) -> None:
    """Simulate customers, starting with the order after `number`."""
    while True:
        await clock.sleep(rng.expovariate(1 / 4.5))
        number += 1
        order = Order(order_id=number, email=f"{rng.choice(PEOPLE)}@example.org")
        tenant = rng.choice(("harbor", "hillside"))
        with aj.tenant(tenant):
            await fulfill.dispatch(order, idempotency_key=f"order-{number}", tags=["christmas"])
            await confirm.dispatch(order)
            if rng.random() < 0.7:
                await invoice.dispatch(number, f"{rng.randint(8, 120)}.{rng.randint(10, 99)} EUR")
        if rng.random() < 0.3:
            await count_stock.dispatch(rng.choice(("kettle, blue", "green tea", "teapot")), rng.randint(2, 90))
        if number % 90 < 6:
            for width in (400, 800, 1600):
                await resize.dispatch(f"teapot-{number}.jpg", width)


async def record_statistics(runtime: aj.Runtime) -> None:
    """Write per-minute statistics, which workers skip on a virtual clock."""
    opened = runtime._opened
    assert opened is not None
    while True:
        await clock.sleep(10)
        await opened.counts.write()
        backlog = await runtime._session.store.queues.backlog()
        await runtime._session.store.statistics.record_backlog(
            {name: queue.ready for name, queue in backlog.queues.items()}
        )


async def operate(web: httpx.AsyncClient) -> None:
    """Simulate an operator who uses the dashboard."""

    async def at(minutes: float, action: Callable[[], Awaitable[object]]) -> None:
        await clock.sleep(max(0.0, minutes_ago() - minutes) * 60)
        await action()

    form = {"reason": "the tax service is down"}
    await at(60, lambda: web.post("/schedules/reports:weekly/pause"))
    await at(44, lambda: web.post("/queues/billing/pause", data=form))
    await at(20, lambda: split.dispatch("spring.csv"))


async def main(path: str) -> None:
    store = f"sqlite:///{path}"

    async def dana(request: object) -> User:
        return User(name="Dana", role="operator")

    async with shop(store, clock=clock) as runtime:
        transport = httpx.ASGITransport(Dashboard(runtime, authorize=dana))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as web:
            tasks = [asyncio.create_task(work) for work in (sell(1000), operate(web), record_statistics(runtime))]
            await asyncio.sleep(clock.catch_up_seconds + 3)
            for task in tasks:
                task.cancel()
    async with shop(store) as runtime:
        selling = asyncio.create_task(sell(3000))  # Avoid the past hour's idempotency keys.
        await serve(
            runtime, "127.0.0.1", DEFAULT_PORT, partial(create_dashboard, name="teashop", environment="production")
        )
        selling.cancel()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
