"""Run a Celery errback as a job."""

from __future__ import annotations

import asyncio
from typing import Any

from celery.app.task import Context

from actorjobs._jobs.context import JobContext
from actorjobs._model.run import ErrorInfo, describe_state
from actorjobs.errors import ContextMissing
from actorjobs.integrations.celery._tasks.backend import prepare_backend


async def call_errback(task: Any, ctx: JobContext[Any], request: dict[str, Any], /, *args: Any) -> None:
    """Call a Celery errback in a thread, from the handler of an errback run.

    As in Celery, the task receives `(request, exc, traceback, *args)`. The exception
    and traceback come from the failed run.

    Args:
        task: The Celery task to call.
        ctx: The handler's context.
        request: The failed task's request, as supplied by the bridge.
        *args: Additional arguments for the task.

    Raises:
        ContextMissing: The run was not started by the failure of another run.
    """
    failed = [run async for run in ctx.batch.runs()] if ctx.batch is not None else []
    if not failed:
        raise ContextMissing(
            f"{ctx.job} was not started by the failure of another run. Attach it to a task with link_error=."
        )
    # A canceled or expired run has a reason, but may have no error.
    fallback = ErrorInfo(name="RuntimeError", message=failed[0].reason or f"The run {describe_state(failed[0].state)}.")
    error = failed[0].errors[-1] if failed[0].errors else fallback
    module, _, name = error.path.rpartition(".")
    serialized = {"exc_type": name, "exc_module": module, "exc_message": [error.message]}
    await asyncio.to_thread(prepare_backend, task.app)
    await asyncio.to_thread(task, Context(request), task.backend.exception_to_python(serialized), error.stack, *args)
