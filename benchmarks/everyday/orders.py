"""The typed payload and the handlers that all systems share in `production` and `published`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from random import Random
from typing import Any
from uuid import UUID

from pydantic import BaseModel

from benchmarks.everyday import application
from benchmarks.everyday.protocol import LOG_LINES

TENANT = "acme"


class Status(StrEnum):
    OPEN = "open"
    PAID = "paid"


class Item(BaseModel):
    sku: str
    title: str
    quantity: int
    price: Decimal
    note: str | None = None


class Order(BaseModel):
    number: int
    customer: UUID
    email: str
    status: Status
    placed_at: datetime
    items: list[Item]
    metadata: dict[str, Any]
    coupon: str | None = None


_random = Random(1)
_ITEMS = [
    Item(sku=_random.randbytes(6).hex(), title=_random.randbytes(21).hex(), quantity=1, price=Decimal("24.50"))
    for _ in range(15)
]


def build_order(number: int | None) -> Order:
    """Return the order of a run, which is about 2 kB of JSON."""
    assert number is not None
    return Order(
        number=number,
        customer=UUID(int=number),
        email="ada@example.org",
        status=Status.PAID,
        placed_at=datetime(2026, 1, 1, tzinfo=UTC),
        items=_ITEMS,
        metadata={"channel": "web"},
    )


def perform(order: Order, tenant: str | None, log: Callable[..., object]) -> Order:
    """Check the items and the tenant, record the start, log, and return the order."""
    if order.items != _ITEMS or tenant != TENANT:
        raise ValueError(f"Run {order.number} received the wrong payload or tenant.")
    application.record_start(order.number)
    for line in LOG_LINES:
        log(line, order.number)
    return order


async def receive(order: Order) -> None:
    """Check a published order, and record the start."""
    if order != build_order(order.number):
        raise ValueError(f"Run {order.number} received the wrong payload.")
    application.record_start(order.number)


async def publish(queue: str) -> None:
    """Serve requests that publish an order with a plain AMQP client."""
    import aio_pika

    async def request(number: int | None) -> None:
        message = aio_pika.Message(
            build_order(number).model_dump_json(exclude_unset=True).encode(),
            type="event",
            message_id=str(number),
            content_type="application/json",
            delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
        )
        await channel.default_exchange.publish(message, queue)

    async with await aio_pika.connect(application.SETTINGS.broker) as connection:
        channel = await connection.channel(on_return_raises=True)
        await application.serve_async(request, in_flight=application.IN_FLIGHT)
