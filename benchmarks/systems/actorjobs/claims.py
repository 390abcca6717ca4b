"""Adapter for actorjobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager

import actorjobs as aj
from benchmarks.harness.plan import Message, Plan
from benchmarks.scale.claims_scenario import SLOTS, Scenario
from benchmarks.systems.actorjobs.names import numbered_queue
from benchmarks.systems.actorjobs.throughput import prepare as prepare

scenario = Scenario.current()
queues = [numbered_queue(number) for number in range(scenario.queues)]
limits: list[aj.Rate | aj.Concurrency] = []
if scenario.rate_keys:
    limits.append(aj.Rate(100, per=1, by="key"))
if scenario.concurrency:
    limits.append(aj.Concurrency(scenario.concurrency))


@aj.job("bench:wait", queue=queues[0], limits=limits)
async def wait(key: int) -> None:
    await scenario.perform()


runtime = aj.Runtime(store=Plan.current().database, jobs=[wait], queues=dict.fromkeys(queues, SLOTS // len(queues)))


class _Sender:
    async def send_many(self, messages: Sequence[Message]) -> None:
        jobs = [wait.options(queue=queue) for queue in queues]
        keys = scenario.rate_keys or 1
        await runtime.dispatch_many([jobs[item.index % len(jobs)].envelope(item.index % keys) for item in messages])


@asynccontextmanager
async def open_sender() -> AsyncGenerator[_Sender]:
    async with runtime.client():
        yield _Sender()


async def work() -> None:
    async with runtime:
        await asyncio.Event().wait()
