"""Adapter for Repid on RabbitMQ 4, over AMQP 1.0.

Repid has no delays, retries or run history. Its messages are transient by default, and it
sends them already settled, so RabbitMQ never confirms them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan

repid: Any = import_module("repid")
plan = Plan.current()
server: Any = repid.AmqpServer(plan.server)
app: Any = repid.Repid()
app.servers.register_server("default", server, is_default=True)
router: Any = repid.Router(channel=plan.name)
for _name in ("noop", "io", "latency"):
    router.actor(handlers.ASYNC[_name], name=_name)
app.include_router(router)


async def prepare() -> None:
    """Declare the queue with aio-pika, because Repid declares nothing."""
    async with await import_module("aio_pika").connect(plan.server) as connection:
        channel = await connection.channel()
        await channel.declare_queue(plan.name, durable=True)


class _Sender:
    async def send(self, message: Message) -> None:
        await app.send_message_json(channel=plan.name, payload=message.arguments, headers={"topic": message.job})

    async def send_many(self, messages: Sequence[Message]) -> None:
        raise NotImplementedError("Repid has no bulk API.")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    async with server.connection():
        yield _Sender()


async def work() -> None:
    async with server.connection():
        await app.run_worker(tasks_limit=plan.concurrency)
