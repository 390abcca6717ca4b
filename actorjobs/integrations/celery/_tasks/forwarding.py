"""`forward`: a job whose work a Celery worker still does."""

from __future__ import annotations

import asyncio
from typing import Any

from celery import Celery
from kombu.pools import producers

from actorjobs._jobs.context import current_context
from actorjobs.integrations.celery._tasks.backend import prepare_backend
from actorjobs.integrations.celery._transport.consumer import confirming


async def forward(app: Celery, task: str, /, *args: Any, **kwargs: Any) -> None:
    """In a handler: publish this Celery task, and return when the broker has it. Its id is that of the run, also when
    the run is retried. The routes of the Celery application choose the queue."""
    task_id = current_context().run_id

    def send() -> None:
        prepare_backend(app)
        connection = confirming(app.connection_for_write())
        with producers[connection].acquire(block=True) as producer:
            app.send_task(task, args, kwargs, task_id=task_id, producer=producer)

    await asyncio.to_thread(send)
