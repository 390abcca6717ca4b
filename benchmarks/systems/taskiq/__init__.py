"""Taskiq on RabbitMQ, with taskiq-aio-pika."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def build_worker_command(concurrency: int | str, *options: str) -> str:
    return " ".join((f"taskiq worker {{adapter}}:broker --workers 1 --max-async-tasks {concurrency}", *options))


def create_broker(url: str, name: str, create_queue: Any, **options: Any) -> Any:
    """Create a broker whose exchange and queues start with `name`, because trials share the server."""
    taskiq_aio_pika = import_module("taskiq_aio_pika")
    return taskiq_aio_pika.AioPikaBroker(
        url,
        exchange=taskiq_aio_pika.Exchange(name=name),
        task_queues=[create_queue(name=name)],
        dead_letter_queue=create_queue(name=f"{name}.dead"),
        **options,
    )
