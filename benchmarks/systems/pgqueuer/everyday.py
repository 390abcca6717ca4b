"""The application in PgQueuer on PostgreSQL, with asyncpg."""

from __future__ import annotations

import json
from typing import Any

from benchmarks.everyday import application
from benchmarks.everyday.application import INSERT_ORDER, PAYLOAD, SETTINGS
from benchmarks.systems.pgqueuer import connect, create_worker, migrate


def _encode(number: int | None) -> bytes:
    return json.dumps([number, PAYLOAD]).encode()


async def prepare() -> None:
    await migrate(SETTINGS.store)


async def work() -> None:
    async def perform(job: Any) -> None:
        application.perform(*json.loads(job.payload))

    queuer = await create_worker(SETTINGS.store)
    queuer.entrypoint("work")(perform)
    for index in range(SETTINGS.limited_queues):  # PgQueuer has neither queues nor rate limits.
        queuer.entrypoint(f"limited-{index}", concurrency_limit=1)(perform)
    await queuer.qm.run(batch_size=SETTINGS.concurrency)


async def single() -> None:
    _, queries = await connect(SETTINGS.store)
    await application.serve_async(lambda number: queries.enqueue("work", _encode(number)))


async def limited() -> None:
    async def request(number: int | None) -> None:
        assert number is not None
        await queries.enqueue(f"limited-{number % SETTINGS.limited_queues}", _encode(number))

    _, queries = await connect(SETTINGS.store)
    await application.serve_async(request)


async def bulk() -> None:
    async def request(numbers: list[int]) -> None:
        await queries.enqueue(["work"] * len(numbers), list(map(_encode, numbers)), [0] * len(numbers))

    _, queries = await connect(SETTINGS.store)
    await application.serve_in_bulk(request)


async def key() -> None:
    async def request(number: int | None) -> None:
        await queries.enqueue("work", _encode(number), dedupe_key=f"order-{number}", on_conflict="skip")

    _, queries = await connect(SETTINGS.store)
    await application.serve_async(request)


async def asyncpg() -> None:
    async def request(number: int | None) -> None:
        async with connection.transaction():
            await connection.execute(INSERT_ORDER)
            if number is not None:
                await queries.enqueue("work", _encode(number))

    connection, queries = await connect(SETTINGS.store)
    await application.serve_async(request)


# PgQueuer has one kind of deduplication.
unique = key
