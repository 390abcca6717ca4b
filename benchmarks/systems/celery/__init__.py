"""Celery with the prefork pool, on RabbitMQ or Valkey."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def build_worker_command(processes: int | str, *options: str) -> str:
    return " ".join((f"celery --quiet --app {{adapter}}:app worker --pool prefork --concurrency {processes}", *options))


def create_app(name: str, broker: str, **settings: Any) -> Any:
    """Create an app whose queue, exchanges and keys all start with `name`, because trials share the broker."""
    app = import_module("celery").Celery(name, broker=broker)
    app.conf.update(task_default_queue=name, control_exchange=name, event_exchange=f"{name}.events", **settings)
    if broker.startswith("redis"):
        app.conf.broker_transport_options = {**app.conf.broker_transport_options, "global_keyprefix": name}
    return app
