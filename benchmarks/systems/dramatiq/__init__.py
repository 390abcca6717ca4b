"""Dramatiq on RabbitMQ."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def build_worker_command(processes: int, threads: int, *options: str) -> str:
    return " ".join((f"dramatiq {{adapter}} --processes {processes} --threads {threads}", *options))


def create_broker(url: str, **options: Any) -> Any:
    """Create a broker, and make it the default for new actors."""
    broker = import_module("dramatiq.brokers.rabbitmq").RabbitmqBroker(url=url, **options)
    import_module("dramatiq").set_broker(broker)
    return broker


def create_actor(handler: object, name: str, queue: str, **options: Any) -> Any:
    return import_module("dramatiq").actor(handler, actor_name=name, queue_name=queue, **options)
