"""The internals of Celery and kombu."""

from __future__ import annotations

from typing import Any


def get_list_name(channel: Any, queue: str, priority: int) -> str:
    """Return the name of the Redis list for one priority of a queue, which kombu hides."""
    return str(channel._q_for_pri(queue, priority))


def deliver(channel: Any, queue: str, message: object) -> None:
    """Pass a message to a queue's consumer. The public API delivers only what kombu has popped."""
    channel.connection._deliver(message, queue)


def get_cron_field(crontab: object, name: str) -> str:
    """Return a field as it was written. The public attribute is the expanded set of values."""
    return str(getattr(crontab, f"_orig_{name}"))


def dumps_pydantic_models(task: object) -> bool:
    """Return `True` if `delay()` accepts models. A task does not keep its `pydantic` option."""
    return getattr(task, "_dump_pydantic_arguments", None) is not None
