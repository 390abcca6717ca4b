"""Report to Celery the outcomes that a task cannot report itself, and call its errbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, Final, cast

from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import Celery
from celery.app.task import Context

from actorjobs._jobs.dispatch.routing import Dispatcher, find_dispatcher
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.tenant import tenant
from actorjobs._model.run import ErrorInfo, Observation, Outcome, Run, RunState, describe_state
from actorjobs._runtime.runtime import Runtime, get_definitions
from actorjobs._support.framework_hooks import around_threads, enter_hooks
from actorjobs.errors import Cancel, ContextMissing, ProcessDied
from actorjobs.integrations.celery._fields import decode_value
from actorjobs.integrations.celery._names import job_name
from actorjobs.integrations.celery._tasks.arguments import restore_arguments, unpack_payload
from actorjobs.integrations.celery._tasks.backend import import_backend, prepare_backend
from actorjobs.integrations.celery._tasks.execute import calls_task, instrument_tasks
from actorjobs.integrations.celery._tasks.failures import report_failure
from actorjobs.integrations.celery._tasks.request import build_request

_REVOKED: Final = {RunState.CANCELED, RunState.EXPIRED}
_LOST: Final = {error.__name__ for error in (ProcessDied, SystemExit, KeyboardInterrupt)}
"""The errors that would terminate a Celery worker process."""


class CeleryObserver:
    """An observer that reports killed, canceled and expired tasks to Celery.

    Add it to any runtime whose jobs use `call_task`. Like the main process of a Celery
    worker, it notifies the result backend, the chord and the errbacks when a task's
    process dies or is killed at its time limit, or when its run is canceled or expires.
    Without it, `AsyncResult.get()` would wait forever for such a task.

    A killed task also gets the `task_failure` signal and, after a time limit, its
    `on_failure()` and `after_return()` hooks. They run in a thread of the worker. For
    this, the job and its parameters must be named after the task's, as generated jobs are.

    Args:
        app: The Celery application.

    Example:
        ```python
        runtime = aj.Runtime(jobs=[...], observers=[CeleryObserver(celery_app)])
        ```
    """

    def __init__(self, app: Celery) -> None:
        import_backend(app)
        self._app: Any = app

    def __call__(self, observation: Observation) -> Awaitable[None] | None:
        was_killed = observation.event in (Outcome.TIMED_OUT, Outcome.LOST) or observation.error in _LOST
        has_failed = observation.state is RunState.DEAD_LETTERED and was_killed
        is_revoked = (
            observation.state in _REVOKED and observation.error != Cancel.__name__ and observation.event != "deleted"
        )
        return self._report(observation) if has_failed or is_revoked else None

    async def _report(self, observation: Observation) -> None:
        dispatcher = find_dispatcher(observation.job or "")
        run = await dispatcher.runs.get(observation.run_id or "")
        metadata: dict[str, Any] = run.meta.get("celery") or {}
        task = self._find_task(dispatcher, run.job)
        if task is None and not metadata.get("id"):
            return
        if observation.event == "canceled" and await _was_dead_letter(dispatcher, run):
            return  # Celery already has the failure, and would count the task twice in its chord.

        def report() -> None:
            with tenant(run.tenant), enter_hooks(around_threads):
                self._notify_celery(observation, run, task, metadata.get("passed"))

        await asyncio.to_thread(report)

    def _find_task(self, dispatcher: Dispatcher, job: str) -> Any:
        """Return the task that a job calls, or `None` if the job has replaced its task."""
        if not isinstance(dispatcher, Runtime) or job not in dispatcher.job_names:
            return None
        if not calls_task(get_definitions(dispatcher)[job]):
            return None
        return next((task for name, task in self._app.tasks.items() if job_name(name) == job), None)

    def _notify_celery(self, observation: Observation, run: Run, task: Any, passed: Any) -> None:
        if task is None:
            request: Any = Context(build_request(self._app, run.job, run, (), {}))
        else:
            stored: object = run.payload
            payload = cast("dict[str, Any]", stored) if isinstance(stored, dict) else {}
            args, kwargs = restore_arguments(task, *unpack_payload(task, payload), passed)
            request = Context(build_request(self._app, task.name, run, args, kwargs))
        prepare_backend(self._app)
        instrument_tasks(self._app)
        backend = self._app.backend  # The backend is thread-local.
        if observation.state in _REVOKED:
            backend.mark_as_revoked(request.id, run.reason or str(run.state), request=request)
            return
        if observation.event == Outcome.TIMED_OUT:
            error: Exception = TimeLimitExceeded(run.timeout)
        else:
            error = WorkerLostError(f"See run {run.id}.")
        if task is None:
            backend.mark_as_failure(request.id, error, request=request)
        else:
            report_failure(task, request, error)


async def _was_dead_letter(dispatcher: Dispatcher, run: Run) -> bool:
    """Return `True` if a run that has just been canceled was a dead letter until then."""
    if not run.errors or not isinstance(dispatcher, Runtime):
        return False
    earlier = [entry for entry in await dispatcher.runs.history(run.id) if entry.state is not RunState.CANCELED]
    return earlier[-1].state is RunState.DEAD_LETTERED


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
    await asyncio.to_thread(instrument_tasks, task.app)
    failure = (Context(decode_value(request)), task.backend.exception_to_python(serialized), error.stack)
    args, kwargs = restore_arguments(task, (*failure, *args), {})
    await asyncio.to_thread(task, *args, **kwargs)
