"""The names of jobs and queues for Celery tasks."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any

_FOREIGN = re.compile(r"[^a-z0-9._:-]+")


def job_name(task: str) -> str:
    """The name that a job has to have, or has as an alias, to get the messages of a Celery task.

    It is the task's own name in lower case, without leading underscores, and "-" for what job names do not allow:
    `shop.tasks.SendMail` becomes `shop.tasks.sendmail`.
    """
    return _FOREIGN.sub("-", task.lower()).lstrip("._:-")


def queue_name(queue: str) -> str:
    """The queue of the runs for a queue of Celery's."""
    return job_name(queue).replace(":", "-")


def get_route(task: Any) -> Mapping[str, Any]:
    """The options with which this task is sent, unless a call has others."""
    route: Mapping[str, Any] = task.app.amqp.router.route(
        {"queue": getattr(task, "queue", None)}, task.name, (), {}, task
    )
    return route


@cache
def get_celery_queue(task: Any) -> str:
    """The queue of Celery's to which this task is sent."""
    queue = get_route(task)["queue"]
    return str(getattr(queue, "name", queue))
