"""`call_errback`: a job whose work is Celery's function for failed tasks."""

from __future__ import annotations

import asyncio
from typing import Any

from celery.app.task import Context

from actorjobs._jobs import JobContext
from actorjobs._model.run import ErrorInfo
from actorjobs.errors import ContextMissing
from actorjobs.integrations.celery._tasks.backend import prepare_backend


async def call_errback(task: Any, ctx: JobContext[Any], request: dict[str, Any], /, *args: Any) -> None:
    """In the handler of an errback that the bridge has planned: call this Celery task in a thread, as Celery does, with
    `(request, exc, traceback, *args)`. The last two are those of the run that has failed. `ContextMissing` in any other
    run."""
    failed = [run async for run in ctx.batch.runs()] if ctx.batch is not None else []
    if not failed:
        raise ContextMissing(f"{ctx.job} was not started by the failure of another run: dispatch it with link_error=")
    # A run that was canceled or has expired has a reason, and maybe no error.
    unknown = ErrorInfo(name="RuntimeError", message=failed[0].reason or f"the run is {failed[0].state}")
    error = failed[0].errors[-1] if failed[0].errors else unknown
    module, _, name = error.path.rpartition(".")
    told = {"exc_type": name, "exc_module": module, "exc_message": [error.message]}
    await asyncio.to_thread(prepare_backend, task.app)
    await asyncio.to_thread(task, Context(request), task.backend.exception_to_python(told), error.stack, *args)
