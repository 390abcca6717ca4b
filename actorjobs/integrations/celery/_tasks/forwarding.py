"""Forward a job's work to a Celery worker."""

from __future__ import annotations

import asyncio
from typing import Any

from celery import Celery
from kombu.pools import producers

from actorjobs._jobs.handler.context import current_context
from actorjobs.integrations.celery._tasks.backend import prepare_backend
from actorjobs.integrations.celery._transport.consumer import with_publisher_confirms
from actorjobs.integrations.celery._transport.message import extract_reprs


async def forward(app: Celery, task: str, /, *args: Any, **kwargs: Any) -> None:
    """Publish a Celery task from a handler and wait until the broker accepts it.

    The task ID is the run ID, so it stays the same across retries. The application's
    routes choose the queue. If the run has an `argsrepr` or `kwargsrepr` in
    `ctx.meta["celery"]`, the message has it too.

    Args:
        app: The Celery application.
        task: The name of the Celery task.
        *args: The task's positional arguments.
        **kwargs: The task's keyword arguments.

    Raises:
        ContextMissing: The function was called outside a handler.
    """
    ctx = current_context()
    reprs = extract_reprs(ctx.meta.get("celery") or {})

    def send() -> None:
        prepare_backend(app)
        connection = with_publisher_confirms(app.connection_for_write())
        with producers[connection].acquire(block=True) as producer:
            app.send_task(task, args, kwargs, task_id=ctx.run_id, producer=producer, **reprs)

    await asyncio.to_thread(send)
