"""Dispatch runs the same way for every system, through the system's own client."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from itertools import islice
from typing import Protocol

from benchmarks.harness.plan import Message, Produced, ProduceRequest


class Sender(Protocol):
    """A system's connected client."""

    async def send(self, message: Message) -> None:
        """Dispatch a run, returning after the broker confirm or the database commit."""
        ...

    async def send_many(self, messages: Sequence[Message]) -> None:
        """Dispatch runs of one job in bulk. Only called for systems with a bulk API."""
        ...


class Adapter(Protocol):
    """The interface of a `throughput` module in `benchmarks.systems`."""

    async def prepare(self) -> None:
        """Create tables and queues, so that runs can be dispatched before a worker starts."""
        ...

    def open_sender(self) -> AbstractAsyncContextManager[Sender]: ...

    async def work(self) -> None:
        """Perform runs until terminated. Only called if there is no worker command."""
        ...


async def produce(sender: Sender, request: ProduceRequest) -> Produced:
    """Dispatch the requested runs through a connected sender and return the timing."""
    cpu = time.process_time()
    started_at = time.monotonic()
    if request.per_second:
        await _send_paced(sender, request)
    elif request.bulk:
        await _send_in_bulk(sender, request)
    else:
        await _send_concurrently(sender, request)
    return Produced(started_at, time.monotonic(), time.process_time() - cpu)


async def _send_concurrently(sender: Sender, request: ProduceRequest) -> None:
    messages = request.messages()

    async def send_sequentially() -> None:
        for message in messages:
            await sender.send(message)

    async with asyncio.TaskGroup() as group:
        for _ in range(request.in_flight):
            group.create_task(send_sequentially())


async def _send_in_bulk(sender: Sender, request: ProduceRequest) -> None:
    messages = request.messages()
    while chunk := list(islice(messages, request.bulk)):
        await sender.send_many(chunk)


async def _send_paced(sender: Sender, request: ProduceRequest) -> None:
    messages = request.messages()
    started_at = time.monotonic()
    for index in range(request.count - len(request.pauses)):
        await asyncio.sleep(started_at + index / request.per_second - time.monotonic())
        await sender.send(next(messages))
    for pause in request.pauses:
        await asyncio.sleep(pause)
        await sender.send(next(messages))
