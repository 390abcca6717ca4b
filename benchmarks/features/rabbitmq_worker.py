"""The measured process of `benchmarks.features.rabbitmq`.

Each system is imported lazily, because FastStream has its own virtual environment.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any

from pydantic import BaseModel

SENDERS = 50


class Payload(BaseModel):
    number: int


class Meter:
    """A stopwatch that runs from the first job to the last."""

    def __init__(self, jobs: int) -> None:
        self._jobs = jobs
        self._performed = 0
        self._marks: list[tuple[float, float]] = []
        self._finished = asyncio.Event()

    def count(self) -> None:
        self._performed += 1
        if self._performed in (1, self._jobs):
            self._marks.append((time.perf_counter(), time.process_time()))
        if self._performed == self._jobs:
            self._finished.set()

    async def measure(self, send: Callable[[Payload], Awaitable[object]] | None) -> None:
        """Send the jobs if `send` is given, wait for them, and print the result."""
        senders = [] if send is None else [self._send_share(send, first) for first in range(SENDERS)]
        await asyncio.gather(self._finished.wait(), *senders)
        seconds = self._marks[-1][0] - self._marks[0][0]
        cpu = self._marks[-1][1] - self._marks[0][1]
        print(json.dumps({"rate": self._jobs / seconds, "cpu": 1e6 * cpu / self._jobs}))

    async def _send_share(self, send: Callable[[Payload], Awaitable[object]], first: int) -> None:
        for number in range(first, self._jobs, SENDERS):
            await send(Payload(number=number))


async def run_faststream(step: str, options: dict[str, Any], meter: Meter) -> None:
    rabbit: Any = import_module("faststream.rabbit")
    broker = rabbit.RabbitBroker(options["broker"], logger=None)
    queue = rabbit.RabbitQueue(options["queue"], queue_type=rabbit.QueueType.QUORUM, durable=True)

    async def noop(payload: Payload) -> None:
        meter.count()

    async def send(payload: Payload) -> None:
        await broker.publish(payload, queue=queue, persist=True)

    broker.subscriber(queue, channel=rabbit.Channel(prefetch_count=options["slots"]))(noop)
    await broker.connect()
    declared = await broker.declare_queue(queue)
    if step == "delete":
        await declared.delete(if_unused=False, if_empty=False)
    elif step != "prepare":
        await broker.start()
        await meter.measure(send if step == "dispatched" else None)
    await broker.stop()


async def run_actorjobs(step: str, options: dict[str, Any], meter: Meter) -> None:
    import actorjobs as aj
    from actorjobs._runtime.broker import OpenTopology
    from actorjobs._store.store import open_store
    from actorjobs._support.clock import SystemClock

    @aj.job("noop")
    async def noop(payload: Payload) -> None:
        meter.count()

    settings = {name: options[name] for name in ("broker", "store", "namespace")}
    runtime = aj.Runtime(jobs=[noop], queues={"default": options["slots"]}, **settings)
    topology = OpenTopology(runtime.settings, ["default"])
    if step == "prepare":
        store = await open_store(options["store"], namespace=options["namespace"], clock=SystemClock())
        await store.migrate()
        await store.close()
        await topology.apply()
    elif step == "delete":
        await topology.delete()
    else:
        async with runtime:
            await meter.measure(noop.dispatch if step == "dispatched" else None)


async def main(step: str, options: dict[str, Any]) -> None:
    run = run_actorjobs if options["store"] else run_faststream
    await run(step, options, Meter(options["jobs"]))


if __name__ == "__main__":
    import_module("uvloop").run(main(sys.argv[1], json.loads(sys.argv[2])))
