"""Adapter for Taskiq with taskiq-aio-pika: durable classic queues, no result backend."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.systems.taskiq import create_broker

taskiq_aio_pika: Any = import_module("taskiq_aio_pika")
CLASSIC: Any = import_module("taskiq_aio_pika.queue").QueueType.CLASSIC
plan = Plan.current()


def _queue(name: str) -> Any:
    return taskiq_aio_pika.Queue(name=name, type=CLASSIC, durable=True)


# Prefetch twice the concurrency, so that each slot has a message waiting.
broker = create_broker(
    plan.server, plan.name, _queue, qos=2 * plan.concurrency, delay_queue=_queue(f"{plan.name}.delay")
)
broker.add_middlewares(
    import_module("taskiq.middlewares").SmartRetryMiddleware(
        default_retry_count=3, default_delay=handlers.RETRY_SECONDS, use_jitter=False, use_delay_exponent=False
    )
)
TASKS: dict[str, Any] = {
    name: broker.register_task(handler, task_name=name, retry_on_error=name == "retry")
    for name, handler in handlers.ASYNC.items()
}


async def prepare() -> None:
    await broker.startup()
    await broker.shutdown()


class _Sender:
    async def send(self, message: Message) -> None:
        task = TASKS[message.job]
        if message.delay is None:
            await task.kiq(**message.arguments)
        else:
            await task.kicker().with_labels(delay=message.delay).kiq(**message.arguments)

    async def send_many(self, messages: Sequence[Message]) -> None:
        raise NotImplementedError("Taskiq has no bulk API.")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    await broker.startup()
    yield _Sender()
    await broker.shutdown()


async def work() -> None:
    raise NotImplementedError("Taskiq has its own worker command.")
