"""Adapter for Awa on PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan

awa: Any = import_module("awa")
plan = Plan.current()


@dataclass
class Call:
    job: str
    arguments: dict[str, Any]


async def prepare() -> None:
    async with awa.AsyncClient(plan.database) as client:
        await client.migrate()
        await client.install_queue_storage()  # Awa's current engine, which its bulk API requires.


class _Sender:
    def __init__(self, client: Any) -> None:
        self._client = client

    async def send(self, message: Message) -> None:
        run_at = None if message.delay is None else datetime.now(UTC) + timedelta(seconds=message.delay)
        await self._client.insert(Call(message.job, message.arguments), run_at=run_at)

    async def send_many(self, messages: Sequence[Message]) -> None:
        await self._client.enqueue_many_copy([Call(message.job, message.arguments) for message in messages])


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    async with awa.AsyncClient(plan.database) as client:
        yield _Sender(client)


async def _perform(job: Any) -> Any:
    try:
        await handlers.ASYNC[job.args.job](**job.args.arguments)
    except handlers.PlannedFailure:
        return awa.RetryAfter(handlers.RETRY_SECONDS)
    return None


async def work() -> None:
    async with awa.AsyncClient(plan.database) as client:
        client.task(Call)(_perform)
        await client.start([("default", plan.concurrency)])
        await asyncio.Event().wait()
