"""Wrap each `django.tasks` task in a job named after the task's import path."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from inspect import iscoroutinefunction
from traceback import format_exception
from types import ModuleType
from typing import Any

from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from actorjobs._jobs import Definition, JobOptions, Queue, check_job_name, current_context, job
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import definition_adapters
from actorjobs._jobs.options.limits import check_limits
from actorjobs._model.retry import Retry, sole_error
from actorjobs._model.run import CancelReason
from actorjobs.errors import (
    AttemptCanceled,
    Cancel,
    Fail,
    InvalidOption,
    PayloadInvalid,
    RestartActor,
    RetryLater,
    Snooze,
)
from actorjobs.integrations.django._arguments import task_limit, task_uniqueness
from actorjobs.integrations.django._options import OPTIONS

ANY_TASK = "django:task"
"""The catch-all job for tasks that workers cannot discover in a `tasks` module."""

ONCE = Retry(attempts=1)
"""The default policy of one attempt, since Django treats any exception as final.

The task runs again only if its worker is lost.
"""


_definitions: dict[str, Definition] = {}
"""The job for each task, by task name."""


class BaseBackend(BaseTaskBackend):
    """The base class that lets the runtime recognize `TaskBackend` in `settings.TASKS`.

    The backend imports the runtime, so the runtime cannot import the backend.
    """


def discover_task_jobs(modules: Sequence[ModuleType]) -> list[Definition]:
    """Return the catch-all job and a job for each task that the modules define."""
    candidates: list[Any] = [value for module in modules for value in vars(module).values() if isinstance(value, Task)]
    module_names = {module.__name__ for module in modules}
    tasks = {task.module_path: task for task in candidates if task.func.__module__ in module_names}
    _definitions.update({name: task_to_job(task) for name, task in tasks.items() if _is_job_name(name)})
    definition_adapters[Task] = _get_definition  # This lets child processes resolve a task to its job.
    return [get_definition(job(ANY_TASK, retry=ONCE)(perform)), *_definitions.values()]


def _get_definition(task: Task[..., Any]) -> Definition:
    """Return the job for a task.

    Raises:
        InvalidOption: The task is not defined in a `tasks` module.
    """
    if (definition := _definitions.get(task.module_path)) is None:
        raise InvalidOption(f"{task.module_path} is not a job. Move it to its app's `tasks` module.")
    return definition


def task_queues() -> dict[str, Queue]:
    """Return the queues of the actorjobs backends in `settings.TASKS`."""
    backends = (backend for backend in task_backends.all(initialized_only=False) if isinstance(backend, BaseBackend))
    return {queue: Queue() for backend in backends for queue in sorted(backend.queues)}


def task_to_job(task: Task[..., Any]) -> Definition:
    """Build a job with the task's name and options."""
    task_options: JobOptions = getattr(task.func, OPTIONS, JobOptions())
    options: JobOptions = {"queue": task.queue_name, "retry": ONCE, **task_options}
    unique = options.pop("unique", None)
    limits = check_limits(options.pop("limits", None) or (), "limits")
    options["plaintext_fields"] = [f"kwargs.{name}" for name in task_options.get("plaintext_fields", ())]
    definition = get_definition(
        job(task.module_path, **options)(perform_async if iscoroutinefunction(task.func) else perform)
    )
    return replace(
        definition,
        script=f"{task.func.__module__}:{task.func.__qualname__}",
        declared={**definition.declared, "unique": task_uniqueness(unique)} if unique else definition.declared,
        limits=tuple(task_limit(limit, task.func, task.takes_context) for limit in limits),
    )


def _is_job_name(name: str) -> bool:
    try:
        return check_job_name(name) == name
    except InvalidOption:
        return False


def perform(task: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Call a task in this thread."""
    result = _backend().get_result(current_context().run_id)
    with _send_signals(result) as context_args:
        value = normalize_json(import_string(task).call(*context_args, *args, **kwargs))
    _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


async def perform_async(task: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Await a task on the event loop."""
    result = await _backend().aget_result(current_context().run_id)
    with _send_signals(result) as context_args:
        value = normalize_json(await import_string(task).acall(*context_args, *args, **kwargs))
    _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


def _backend() -> BaseTaskBackend:
    """Return the backend that enqueued the current task."""
    backend: BaseTaskBackend = task_backends[current_context().meta["backend"]]
    return backend


@contextmanager
def _send_signals(result: TaskResult[..., Any]) -> Generator[list[TaskContext[..., Any]]]:
    """Signal a task's start and any final failure, and yield its context arguments."""
    task_started.send(type(result.task.get_backend()), task_result=result)
    try:
        yield [TaskContext(task_result=result)] if result.task.takes_context else []
    except BaseException as error:
        if _is_terminal(error):
            task_error = TaskError(
                exception_class_path=_class_path(type(error)), traceback="".join(format_exception(error))
            )
            _finish(replace(result, errors=[*result.errors, task_error]), TaskResultStatus.FAILED)
        raise


def _is_terminal(error: BaseException) -> bool:
    """Return `True` if no further attempt will follow the error.

    This mirrors the worker's `classify`. The signal cannot wait for the worker's
    decision, because its receivers read the exception that is currently being handled.
    """
    ctx = current_context()
    inner = sole_error(error)
    if isinstance(inner, Cancel | Fail | PayloadInvalid) or ctx.cancel_reason is CancelReason.CANCELED:
        return True
    if isinstance(inner, Snooze | RestartActor) or ctx.cancel_reason not in (None, CancelReason.TIMEOUT):
        return False
    if isinstance(inner, RetryLater | CancelledError | AttemptCanceled):
        return ctx.is_last_attempt
    return ctx.is_last_attempt or (ctx.job in _definitions and not _definitions[ctx.job].retry.allows(error))


def _finish(result: TaskResult[..., Any], status: TaskResultStatus, value: Any = None) -> None:
    finished = replace(result, status=status, finished_at=timezone.now())
    object.__setattr__(finished, "_return_value", value)  # Django's built-in backends do the same.
    task_finished.send(type(result.task.get_backend()), task_result=finished)


def _class_path(error: type[BaseException]) -> str:
    return f"{error.__module__}.{error.__qualname__}"
