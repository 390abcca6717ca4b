"""Queues with limits in actorjobs. The limits never delay a run."""

from __future__ import annotations

from typing import Any

import actorjobs as aj
from benchmarks.everyday import application
from benchmarks.everyday.application import PAYLOAD, SETTINGS

ACCOUNTS = 5


async def perform(number: int, data: dict[str, Any], account: int = 0) -> None:
    application.perform(number, data)


def _declare_limited(queue: str) -> Any:
    limit = aj.Ordered(by="account", key=queue) if SETTINGS.is_ordered else aj.Rate(1000, per=1)
    return aj.job(f"limited-{queue}", queue=queue, limits=limit)(perform)


queues = [f"queue-{index}" for index in range(SETTINGS.limited_queues)]
plain_job: Any = aj.job("work", queue=queues[0])(perform)
limited_jobs = [_declare_limited(queue) for queue in queues]
runtime = aj.Runtime(
    store=SETTINGS.store, jobs=[plain_job, *limited_jobs], queues=dict.fromkeys(queues, SETTINGS.concurrency)
)


async def single() -> None:
    async with runtime.client():
        await application.serve_async(lambda number: plain_job.dispatch(number, PAYLOAD))


async def limited() -> None:
    async def request(number: int | None) -> None:
        assert number is not None
        await limited_jobs[number % len(limited_jobs)].dispatch(number, PAYLOAD, number % ACCOUNTS)

    async with runtime.client():
        await application.serve_async(request)
