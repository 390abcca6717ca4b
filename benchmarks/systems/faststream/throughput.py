"""Adapter for FastStream on RabbitMQ, with one queue per job.

FastStream has no delays, retries or run history.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.systems.faststream import create_broker, run_worker

rabbit: Any = import_module("faststream.rabbit")
plan = Plan.current()
broker = create_broker(plan.server, default_channel=rabbit.Channel(prefetch_count=plan.concurrency))
QUEUES: dict[str, Any] = {
    name: rabbit.RabbitQueue(f"{plan.name}.{name}", durable=True) for name in ("noop", "io", "latency")
}
for _name, _queue in QUEUES.items():
    broker.subscriber(_queue)(handlers.ASYNC[_name])


async def prepare() -> None:
    await broker.connect()
    for queue in QUEUES.values():
        await broker.declare_queue(queue)
    await broker.stop()


class _Sender:
    async def send(self, message: Message) -> None:
        await broker.publish(message.arguments, queue=QUEUES[message.job], persist=True)

    async def send_many(self, messages: Sequence[Message]) -> None:
        raise NotImplementedError("FastStream's bulk API combines its input into a single message.")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    await broker.connect()
    yield _Sender()
    await broker.stop()


async def work() -> None:
    await run_worker(broker)
