"""The `production` and `published` workloads in actorjobs, with RabbitMQ."""

from __future__ import annotations

import actorjobs as aj
from actorjobs.telemetry.setup import configure
from benchmarks.everyday import application, orders
from benchmarks.everyday.application import SETTINGS
from benchmarks.everyday.orders import TENANT, Order, build_order
from benchmarks.everyday.protocol import LOG_LINES


@aj.job("work")
async def perform(ctx: aj.JobContext, order: Order) -> Order:
    return orders.perform(order, ctx.tenant, ctx.log.info)


runtime = aj.Runtime(
    store=SETTINGS.store,
    broker=SETTINGS.broker,
    namespace=SETTINGS.prefix,
    jobs=[perform, aj.job("event")(orders.receive)],
    queues={"default": SETTINGS.concurrency},
)


async def burst() -> None:
    async def request(number: int | None) -> None:
        await perform.options(tenant=TENANT).dispatch(build_order(number))

    async with configure(service_name="client"), runtime.client():
        await application.serve_async(request, in_flight=SETTINGS.concurrency)


async def publish() -> None:
    async with runtime:
        pass  # This declares the queue, which the measured worker may not have done yet.
    await orders.publish(f"aj.v2:{SETTINGS.prefix}:q.default")


async def count_results() -> None:
    """Reply with the number of the tenant's runs whose result and log lines are stored."""
    numbers = set()
    async with runtime.client():
        async for entry in runtime.runs.export(tenant=TENANT):
            order = Order.model_validate(entry["run"].result)
            messages = [line.message for line in entry["logs"]]
            if order == build_order(order.number) and messages == [line % order.number for line in LOG_LINES]:
                numbers.add(order.number)
    application.reply(len(numbers))
