"""Adapter for Dramatiq on RabbitMQ.

The client blocks, so it dispatches one run at a time. Publisher confirms are enabled
(Dramatiq's default is off).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.systems.dramatiq import create_actor, create_broker

dramatiq: Any = import_module("dramatiq")
plan = Plan.current()
broker = create_broker(plan.server, confirm_delivery=True)


def _retry(index: int, email: str, title: str) -> None:
    try:
        handlers.retry_blocking(index, email, title)
    except handlers.PlannedFailure as failure:
        # Dramatiq's backoff adds jitter, so request an exact delay.
        raise dramatiq.errors.Retry(str(failure), delay=int(handlers.RETRY_SECONDS * 1000)) from failure


HANDLERS = handlers.BLOCKING | {"retry": _retry}
ACTORS: dict[str, Any] = {
    name: create_actor(handler, name, plan.name, max_retries=3) for name, handler in HANDLERS.items()
}


async def prepare() -> None:
    broker.declare_queue(plan.name, ensure=True)
    broker.close()


class _Sender:
    async def send(self, message: Message) -> None:
        delay = None if message.delay is None else int(message.delay * 1000)
        ACTORS[message.job].send_with_options(kwargs=message.arguments, delay=delay)

    async def send_many(self, messages: Sequence[Message]) -> None:
        raise NotImplementedError("Dramatiq has no bulk API.")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    broker.declare_queue(plan.name, ensure=True)
    yield _Sender()
    broker.close()


async def work() -> None:
    raise NotImplementedError("Dramatiq has its own worker command.")
