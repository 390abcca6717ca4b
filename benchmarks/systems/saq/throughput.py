"""Adapter for SAQ on PostgreSQL.

SAQ schedules in whole seconds. The database rounds delays, so some runs start early.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan

saq: Any = import_module("saq")
plan = Plan.current()
queue: Any = saq.Queue.from_url(plan.database)


def _function(handler: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
    async def perform(ctx: Any, **arguments: Any) -> None:
        await handler(**arguments)

    return perform


FUNCTIONS = [(name, _function(handler)) for name, handler in handlers.ASYNC.items()]


async def prepare() -> None:
    await queue.connect()
    await queue.disconnect()


class _Sender:
    async def send(self, message: Message) -> None:
        options: dict[str, Any] = {} if message.delay is None else {"scheduled": time.time() + message.delay}
        if message.job == "retry":
            options |= {"retries": 3, "retry_delay": handlers.RETRY_SECONDS}
        await queue.enqueue(message.job, **options, **message.arguments)

    async def send_many(self, messages: Sequence[Message]) -> None:
        raise NotImplementedError("SAQ has no bulk API.")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    await queue.connect()
    yield _Sender()
    await queue.disconnect()


async def work() -> None:
    await queue.connect()
    await saq.Worker(queue, functions=FUNCTIONS, concurrency=plan.concurrency).start()
