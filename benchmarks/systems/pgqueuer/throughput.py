"""Adapter for PgQueuer on PostgreSQL, with asyncpg.

Its batch size equals the other systems' concurrency, but its concurrency is unlimited.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from importlib import import_module
from typing import Any

from benchmarks.harness import handlers
from benchmarks.harness.plan import Message, Plan
from benchmarks.systems.pgqueuer import create_worker, migrate, open_pool

plan = Plan.current()


async def prepare() -> None:
    await migrate(plan.database)


def _encode(message: Message) -> bytes:
    return json.dumps(message.arguments).encode()


class _Sender:
    def __init__(self, queries: Any) -> None:
        self._queries = queries

    async def send(self, message: Message) -> None:
        after = None if message.delay is None else timedelta(seconds=message.delay)
        await self._queries.enqueue(message.job, _encode(message), execute_after=after)

    async def send_many(self, messages: Sequence[Message]) -> None:
        jobs = [message.job for message in messages]
        payloads = [_encode(message) for message in messages]
        await self._queries.enqueue(jobs, payloads, [0] * len(messages))


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    async with open_pool(plan.database) as queries:
        yield _Sender(queries)


def _entrypoint(handler: Callable[..., Awaitable[None]]) -> Callable[[Any], Awaitable[None]]:
    async def perform(job: Any) -> None:
        await handler(**json.loads(job.payload))

    return perform


async def _retry(index: int, email: str, title: str) -> None:
    try:
        await handlers.retry(index, email, title)
    except handlers.PlannedFailure as failure:
        retry_requested: Any = import_module("pgqueuer.domain.errors").RetryRequested
        raise retry_requested(delay=timedelta(seconds=handlers.RETRY_SECONDS)) from failure


async def work() -> None:
    queuer = await create_worker(plan.database)
    for name, handler in (handlers.ASYNC | {"retry": _retry}).items():
        queuer.entrypoint(name)(_entrypoint(handler))
    await queuer.qm.run(batch_size=plan.concurrency)
