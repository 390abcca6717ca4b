"""The application in actorjobs, using only the public API."""

from __future__ import annotations

import asyncio
import os
from datetime import UTC, datetime
from importlib import import_module
from typing import Any

import actorjobs as aj
from benchmarks.everyday import application
from benchmarks.everyday.application import INSERT_ORDER, PAYLOAD, SETTINGS

_HOUR = 3600.0

if not os.path.samefile(os.path.dirname(aj.__file__), "actorjobs"):
    raise RuntimeError(f"Expected the build in {os.getcwd()}, got {aj.__file__}.")


@aj.job("work")
async def perform(number: int, data: dict[str, Any]) -> Any:
    return application.perform(number, data)


@aj.job("work", isolation="process")
def perform_in_child(number: int, data: dict[str, Any]) -> Any:
    return application.perform(number, data)


job: Any = perform_in_child if SETTINGS.is_large else perform
if SETTINGS.command not in ("django", "producer"):  # The Django integration builds its own runtime.
    runtime = aj.Runtime(store=SETTINGS.store, jobs=[job], queues={"default": SETTINGS.concurrency})


def plain() -> None:
    with runtime.client_sync():
        application.serve(lambda number: job.dispatch_sync(number, PAYLOAD))


async def burst() -> None:
    async with runtime.client():
        await application.serve_async(lambda number: job.dispatch(number, PAYLOAD), in_flight=application.IN_FLIGHT)


async def bulk() -> None:
    async def request(numbers: list[int]) -> None:
        await runtime.dispatch_many([job.envelope(number, PAYLOAD) for number in numbers])

    async with runtime.client():
        await application.serve_in_bulk(request)


async def single() -> None:
    async with runtime.client():
        await application.serve_async(lambda number: job.dispatch(number, PAYLOAD))


async def _get_result(number: int | None) -> None:
    await (await job.dispatch(number, PAYLOAD)).result()


async def result() -> None:
    async with runtime.client():
        await application.serve_async(_get_result)


async def result_with_slow_run() -> None:
    async with runtime.client():
        slow = await job.options(delay=_HOUR).dispatch(-1, PAYLOAD)
        waiting = asyncio.create_task(slow.result())
        await application.serve_async(_get_result)
        waiting.cancel()


def producer() -> None:
    aj.Producer("amqp://localhost")


async def key() -> None:
    async with runtime.client():
        await application.serve_async(
            lambda number: job.options(idempotency_key=f"order-{number}").dispatch(number, PAYLOAD)
        )


async def unique() -> None:
    unique_job = job.options(unique=aj.Unique(["number"]))
    async with runtime.client():
        await application.serve_async(lambda number: unique_job.dispatch(number, PAYLOAD))


async def debounce() -> None:
    rule = aj.Unique(["data"], while_="queued", on_conflict="replace")

    async def request(number: int | None) -> None:
        assert number is not None
        await job.options(unique=rule, delay=_HOUR if number < 0 else 0).dispatch(number, PAYLOAD)

    async with runtime.client():
        await application.serve_async(request)


async def tx() -> None:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession

    async def request(number: int | None) -> None:
        async with AsyncSession(runtime.store.engine) as session, session.begin():
            await session.execute(text(INSERT_ORDER))
            if number is not None:
                await job.options(tx=session).dispatch(number, PAYLOAD)

    async with runtime.client():
        await application.serve_async(request)


async def asyncpg() -> None:
    async def request(number: int | None) -> None:
        async with raw_connection.transaction():
            await raw_connection.execute(INSERT_ORDER)
            if number is not None:
                await job.options(tx=raw_connection).dispatch(number, PAYLOAD)

    raw_connection = await import_module("asyncpg").connect(SETTINGS.store)
    async with runtime.client():
        await application.serve_async(request)


def connection() -> None:
    from sqlalchemy import create_engine, text

    def request(number: int | None) -> None:
        with engine.begin() as transaction:
            transaction.execute(text(INSERT_ORDER))
            job.options(tx=transaction).dispatch_sync(number, PAYLOAD)

    engine = create_engine(SETTINGS.store)
    with runtime.client_sync():
        application.serve(request)


def django() -> None:
    application.set_up_django("actorjobs.integrations.django", ACTORJOBS={"jobs": [job]})
    application.serve_django(lambda number: job.dispatch_sync(number, PAYLOAD))


async def count_results() -> None:
    """Reply with the number of runs whose stored result is the payload."""
    async with runtime.client():
        application.reply(sum([entry["run"].result == PAYLOAD async for entry in runtime.runs.export()]))


async def purge() -> None:
    """Run a worker's retention task with its clock stopped at the cutoff."""
    os.environ["ACTORJOBS_KEEP_SUCCEEDED"] = "0"
    clock = aj.VirtualClock(datetime.fromtimestamp(SETTINGS.cutoff - _HOUR, UTC))
    async with aj.Runtime(store=SETTINGS.store, jobs=[job], clock=clock):
        await clock.advance(_HOUR)
