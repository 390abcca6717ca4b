"""Fault adapter for Taskiq with taskiq-aio-pika, whose default is a durable quorum queue.

The default `--ack-type`, `when_saved`, acknowledges a message after its handler
("Acknowledgements" in https://taskiq-python.github.io/guide/cli.html).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from benchmarks.faults import evidence
from benchmarks.faults.presets import Config, Send
from benchmarks.systems.taskiq import create_broker

config = Config.current()
broker = create_broker(config.broker, config.name, import_module("taskiq_aio_pika").Queue, **config.options)


async def _work(job: str, seconds: float) -> None:
    await evidence.perform(job, seconds)


work: Any = broker.register_task(_work, task_name="work")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    await broker.startup()
    yield work.kiq
    await broker.shutdown()
