"""FastStream on RabbitMQ."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def create_broker(url: str, **options: Any) -> Any:
    # The default logger would add lines for every message, which actorjobs does not write.
    return import_module("faststream.rabbit").RabbitBroker(url, logger=None, **options)


async def run_worker(broker: Any) -> None:
    await import_module("faststream").FastStream(broker).run()
