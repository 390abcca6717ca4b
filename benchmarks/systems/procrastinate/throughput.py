"""Adapter for Procrastinate on PostgreSQL, with psycopg."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.systems.procrastinate import create_app, migrate, run_worker

plan = Plan.current()
app = create_app(plan.database)
RETRIES: Any = import_module("procrastinate").RetryStrategy(max_attempts=3, wait=int(handlers.RETRY_SECONDS))
TASKS: dict[str, Any] = {
    name: app.task(name=name, retry=RETRIES if name == "retry" else False)(handler)
    for name, handler in handlers.ASYNC.items()
}


async def prepare() -> None:
    await migrate(app)


class _Sender:
    async def send(self, message: Message) -> None:
        task = TASKS[message.job]
        if message.delay is not None:
            task = task.configure(schedule_in={"milliseconds": int(message.delay * 1000)})
        await task.defer_async(**message.arguments)

    async def send_many(self, messages: Sequence[Message]) -> None:
        await TASKS[messages[0].job].batch_defer_async(*(message.arguments for message in messages))


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    async with app.open_async():
        yield _Sender()


async def work() -> None:
    await run_worker(app, plan.concurrency)
