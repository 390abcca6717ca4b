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
from importlib import import_module
from typing import Any

from benchmarks.faults import evidence
from benchmarks.systems.faults import Config, Send

dramatiq: Any = import_module("dramatiq")
config = Config.current()
broker: Any = import_module("dramatiq.brokers.rabbitmq").RabbitmqBroker(url=config.broker, **config.options)
dramatiq.set_broker(broker)
work: Any = dramatiq.actor(evidence.perform_blocking, actor_name="work", queue_name=config.name)


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    yield partial(asyncio.to_thread, work.send)
