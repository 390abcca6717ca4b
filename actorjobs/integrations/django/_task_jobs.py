"""The tasks of `django.tasks` as jobs. A job has the name of its task: `shop.tasks.send_receipt`."""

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
from actorjobs._jobs.definition import foreign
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
"""The job of tasks that no `tasks` module holds, so that workers cannot know their names."""

ONCE = Retry(attempts=1)
"""For Django, a task that raises an error has failed. It is performed again only if its worker was lost."""


_definitions: dict[str, Definition] = {}
"""The jobs of tasks, by the name of the task."""


class BaseBackend(BaseTaskBackend):
    """The base of `TaskBackend`, by which the runtime recognizes it in `settings.TASKS`.

    The backend imports the runtime, so the runtime cannot import the backend.
    """


def discover_task_jobs(modules: Sequence[ModuleType]) -> list[Definition]:
    """A job for each task that one of these modules defines, and one for all others."""
    found: list[Any] = [value for module in modules for value in vars(module).values() if isinstance(value, Task)]
    places = {module.__name__ for module in modules}
    tasks = {task.module_path: task for task in found if task.func.__module__ in places}
    _definitions.update({name: task_to_job(task) for name, task in tasks.items() if _is_job_name(name)})
    foreign[Task] = _definition_of  # so child processes find a job where its task is
    return [job(ANY_TASK, retry=ONCE)(perform).definition, *_definitions.values()]


def _definition_of(task: Task[..., Any]) -> Definition:
    """`InvalidOption` for tasks that no `tasks` module defines."""
    if (found := _definitions.get(task.module_path)) is None:
        raise InvalidOption(f"{task.module_path} is no job: move it to the module `tasks` of its application")
    return found


def task_queues() -> dict[str, Queue]:
    """The queues that `settings.TASKS` gives to our backends."""
    ours = (backend for backend in task_backends.all(initialized_only=False) if isinstance(backend, BaseBackend))
    return {queue: Queue() for backend in ours for queue in sorted(backend.queues)}


def task_to_job(task: Task[..., Any]) -> Definition:
    """A job with the name and options of this task."""
    chosen: JobOptions = getattr(task.func, OPTIONS, JobOptions())
    options: JobOptions = {"queue": task.queue_name, "retry": ONCE, **chosen}
    unique, limits = options.pop("unique", None), check_limits(options.pop("limits", None) or (), "limits")
    options["plaintext_fields"] = [f"kwargs.{name}" for name in chosen.get("plaintext_fields", ())]
    made = job(task.module_path, **options)(perform_async if iscoroutinefunction(task.func) else perform).definition
    return replace(
        made,
        script=f"{task.func.__module__}:{task.func.__qualname__}",
        declared={**made.declared, "unique": task_uniqueness(unique)} if unique else made.declared,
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
    with _performing(result) as given:
        value = normalize_json(import_string(task).call(*given, *args, **kwargs))
    _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


async def perform_async(task: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Await a task on the event loop."""
    result = await _backend().aget_result(current_context().run_id)
    with _performing(result) as given:
        value = normalize_json(await import_string(task).acall(*given, *args, **kwargs))
    _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


def _backend() -> BaseTaskBackend:
    """The backend that the task was enqueued with."""
    backend: BaseTaskBackend = task_backends[current_context().meta["backend"]]
    return backend


@contextmanager
def _performing(result: TaskResult[..., Any]) -> Generator[list[TaskContext[..., Any]]]:
    """Signals the start, and a failure. Gives the arguments that the task takes before its own."""
    task_started.send(type(result.task.get_backend()), task_result=result)
    try:
        yield [TaskContext(task_result=result)] if result.task.takes_context else []
    except BaseException as error:
        if _ends_run(error):
            told = TaskError(exception_class_path=_path_of(type(error)), traceback="".join(format_exception(error)))
            _finish(replace(result, errors=[*result.errors, told]), TaskResultStatus.FAILED)
        raise


def _ends_run(error: BaseException) -> bool:
    """Whether no attempt follows this error: see `classify` of the worker. Django's signal cannot wait for that,
    because its receivers read the exception that is being handled."""
    ctx, inner = current_context(), sole_error(error)
    if isinstance(inner, Cancel | Fail | PayloadInvalid) or ctx.cancel_reason is CancelReason.CANCELED:
        return True
    if isinstance(inner, Snooze | RestartActor) or ctx.cancel_reason not in (None, CancelReason.TIMEOUT):
        return False
    if isinstance(inner, RetryLater | CancelledError | AttemptCanceled):
        return ctx.is_last_attempt
    return ctx.is_last_attempt or (ctx.job in _definitions and not _definitions[ctx.job].retry.allows(error))


def _finish(result: TaskResult[..., Any], status: TaskResultStatus, value: Any = None) -> None:
    ended = replace(result, status=status, finished_at=timezone.now())
    object.__setattr__(ended, "_return_value", value)  # as Django's own backends do
    task_finished.send(type(result.task.get_backend()), task_result=ended)


def _path_of(error: type[BaseException]) -> str:
    return f"{error.__module__}.{error.__qualname__}"
