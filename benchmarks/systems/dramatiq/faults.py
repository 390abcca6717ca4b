"""Fault adapter for Dramatiq on RabbitMQ.

Dramatiq acknowledges a message after its handler by default ("Message Persistence" in
https://dramatiq.io/advanced.html). Publisher confirms are off by default, and are
enabled here as the docstring of `RabbitmqBroker` describes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

from benchmarks.faults import evidence
from benchmarks.faults.presets import Config, Send
from benchmarks.systems.dramatiq import create_actor, create_broker

config = Config.current()
broker = create_broker(config.broker, **config.options)
work = create_actor(evidence.perform_blocking, "work", config.name)


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    yield partial(asyncio.to_thread, work.send)
