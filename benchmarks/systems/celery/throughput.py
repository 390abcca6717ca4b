"""Adapter for Celery on RabbitMQ: prefork, late acks and no result backend.

The client blocks, so it dispatches one run at a time. Publisher confirms are enabled
(Celery's default is off). Remote control is disabled, so that nothing is left behind on
a shared broker.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.systems.celery import create_app

plan = Plan.current()
app = create_app(
    plan.name,
    plan.server,
    task_ignore_result=True,
    task_acks_late=True,
    broker_transport_options={"confirm_publish": True},
    worker_enable_remote_control=False,
)


def _retry(self: Any, index: int, email: str, title: str) -> None:
    try:
        handlers.retry_blocking(index, email, title)
    except handlers.PlannedFailure as failure:
        raise self.retry(exc=failure, countdown=handlers.RETRY_SECONDS) from failure


TASKS: dict[str, Any] = {
    name: app.task(handler, name=name) for name, handler in handlers.BLOCKING.items() if name != "retry"
} | {"retry": app.task(_retry, name="retry", bind=True, max_retries=3)}


async def prepare() -> None:
    with app.connection_for_write() as connection:
        app.amqp.queues[plan.name].bind(connection.default_channel).declare()


class _Sender:
    def __init__(self, producer: Any) -> None:
        self._producer = producer

    async def send(self, message: Message) -> None:
        TASKS[message.job].apply_async(kwargs=message.arguments, countdown=message.delay, producer=self._producer)

    async def send_many(self, messages: Sequence[Message]) -> None:
        raise NotImplementedError("Celery has no bulk API.")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    with app.connection_for_write() as connection, app.amqp.Producer(connection.channel()) as producer:
        yield _Sender(producer)


async def work() -> None:
    raise NotImplementedError("Celery has its own worker command.")
