"""Map Celery task and queue names to job and queue names."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any

_INVALID_CHARACTERS = re.compile(r"[^a-z0-9._:-]+")


def job_name(task: str) -> str:
    """Return the name of the job that receives a Celery task without `routing_keys`.

    Args:
        task: The name of the Celery task, such as `shop.tasks.SendMail`.

    Returns:
        The name in lowercase, such as `shop.tasks.sendmail`. Invalid characters become
        `-`, and leading punctuation is removed.
    """
    return _INVALID_CHARACTERS.sub("-", task.lower()).lstrip("._:-")


def queue_name(queue: str) -> str:
    """Return the actorjobs queue name for a Celery queue."""
    return job_name(queue).replace(":", "-")


def get_route(task: Any) -> Mapping[str, Any]:
    """Return the task's default routing options."""
    route: Mapping[str, Any] = task.app.amqp.router.route(
        {"queue": getattr(task, "queue", None)}, task.name, (), {}, task
    )
    return route


@cache
def get_celery_queue(task: Any) -> str:
    """Return the name of the Celery queue that the task is routed to."""
    queue = get_route(task)["queue"]
    return str(getattr(queue, "name", queue))
