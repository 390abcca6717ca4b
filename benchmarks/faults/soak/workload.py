"""The client of the soak test, which dispatches every kind of job continuously."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from random import Random
from typing import NamedTuple, TypeVar

import actorjobs as aj
from actorjobs.errors import StoreUnavailable
from benchmarks.faults.soak.evidence import Item, record
from benchmarks.faults.soak.jobs import JOBS, PROBE_QUEUE, Work

T = TypeVar("T")

FAILURE_RATE = 0.05


class Stream(NamedTuple):
    """A sequence of dispatches, with their mean interval and maximum duration in seconds."""

    kind: str
    interval: float
    seconds: float
    keys: int = 1


STREAMS = (
    Stream("plain", interval=1.0, seconds=1.0),
    Stream("plain", interval=2.0, seconds=6.0),  # These outlast the shortest lease.
    Stream("sync", interval=3.0, seconds=8.0),  # These can outlast a database outage.
    Stream("sync-limited", interval=2.5, seconds=4.0),
    Stream("sync-ordered", interval=2.0, seconds=1.0, keys=2),
    Stream("transactional", interval=1.0, seconds=2.0),
    Stream("unique", interval=1.0, seconds=2.0, keys=3),
    Stream("unique", interval=1.0, seconds=2.0, keys=3),  # A second stream makes the dispatches race.
    Stream("limited", interval=0.8, seconds=1.5, keys=2),
    Stream("ordered", interval=0.8, seconds=0.8, keys=4),
    Stream("chunked", interval=0.5, seconds=1.0),
    Stream("batch", interval=5.0, seconds=1.5),
    Stream("durable", interval=3.0, seconds=1.0),
)


async def retry(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call until the store is available."""
    while True:
        try:
            return await call()
        except StoreUnavailable:
            await asyncio.sleep(0.2)


class Workload:
    """A client that records each dispatch once the runtime has acknowledged it."""

    def __init__(self, client: aj.Runtime, random: Random) -> None:
        self._client = client
        self._random = random
        self._numbers = count()

    async def run(self, stop: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for stream in STREAMS:
                group.create_task(self._run_stream(stream, stop))

    async def probe(self, host: int) -> None:
        """Dispatch a run that only the worker on `host` can perform."""
        await self._dispatch(Work(item=Item("plain", host, next(self._numbers)), key=host), PROBE_QUEUE.format(host))

    async def _run_stream(self, stream: Stream, stop: asyncio.Event) -> None:
        while not stop.is_set():
            item = Item(stream.kind, self._random.randrange(stream.keys), next(self._numbers))
            seconds = self._random.uniform(0, stream.seconds)
            failures = int(self._random.random() < FAILURE_RATE)
            await self._dispatch(Work(item=item, key=item.key, seconds=seconds, failures=failures))
            await asyncio.sleep(self._random.uniform(0, 2 * stream.interval))

    async def _dispatch(self, work: Work, queue: str | None = None) -> None:
        item = work.item
        job = JOBS[item.kind]
        if item.kind != "unique":
            job = job.options(idempotency_key=str(item.number))
        if queue is not None:
            job = job.options(queue=queue)
        handle = await retry(partial(self._client.dispatch, job, work))
        record("acknowledged", item, handle.id)
        if item.kind == "durable":
            # The message arrives before, during, or after the suspension.
            await asyncio.sleep(self._random.uniform(0, 4))
            await self._approve(handle.id)

    async def _approve(self, run_id: str) -> None:
        await retry(partial(self._client.runs.send, run_id, "approval", True, key="approval"))
