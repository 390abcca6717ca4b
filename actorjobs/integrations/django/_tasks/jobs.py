"""Wrap each `django.tasks` task in a job named after the task's import path."""

from __future__ import annotations

import math
import sys
from asyncio import CancelledError
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from inspect import Parameter, iscoroutinefunction
from traceback import format_exception
from types import ModuleType
from typing import Any, Literal, cast

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from actorjobs._compat.django import set_return_value
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.declare.function import job
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler.context import current_context
from actorjobs._jobs.options.limits import check_limits
from actorjobs._jobs.options.queue import Queue
from actorjobs._jobs.options.spec import DEFAULT_PRIORITY, JobOptions, check_job_name
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs._model.encoded import EncodedPayload
from actorjobs._model.retry import Retry, sole_error, to_timeout
from actorjobs._model.run import CancelReason
from actorjobs._model.unset_fields import UnsetFields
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
from actorjobs.integrations.django._tasks.api import (
    BaseTaskBackend,
    Task,
    TaskContext,
    TaskError,
    TaskResult,
    TaskResultStatus,
    normalize_json,
    task_backends,
    task_finished,
    task_started,
)
from actorjobs.integrations.django._tasks.arguments import (
    bind_arguments,
    find_stored_defaults,
    has_secret_parameter,
    task_limits,
    task_optional_fields,
    task_uniqueness,
)
from actorjobs.integrations.django._tasks.options import OPTIONS

ANY_TASK = "django:task"
"""The catch-all job for tasks that workers cannot discover."""

ONCE = Retry(attempts=1)
"""The default policy of one attempt, since Django treats any exception as final.

The task runs again only if its worker is lost.
"""


_definitions: dict[Callable[..., Any], Definition] = {}
"""The job for each task function."""

_backend_aliases: dict[str, str] = {}
"""The backend that each task declares, by job name."""

_startup_tasks: list[Task[..., Any]] = []
"""The tasks that were defined during `django.setup()`, which every process runs."""


class BaseBackend(BaseTaskBackend):
    """The base class that lets the runtime recognize `TaskBackend` in `settings.TASKS`.

    The backend imports the runtime, so the runtime cannot import the backend.
    """

    def validate_task(self, task: Task[..., Any]) -> None:
        """Validate a task. Django calls this method whenever it creates one."""
        super().validate_task(task)
        if not apps.ready:
            _startup_tasks.append(task)


def discover_task_jobs(modules: Sequence[ModuleType]) -> list[Definition]:
    """Return the catch-all job, and a job per task from the modules or from startup."""
    # `isinstance` would evaluate lazy objects.
    found = [value for module in modules for value in vars(module).values() if issubclass(type(value), Task)]
    named = [task_to_job(task) for task in (*_startup_tasks, *found) if is_job_name(task.module_path)]
    return [get_definition(job(ANY_TASK, retry=ONCE, display_fields=["task"])(perform)), *named]


def task_queues() -> dict[str, Queue]:
    """Return the queues of the actorjobs backends in `settings.TASKS`."""
    queues: list[str] = []
    for alias in task_backends:
        with suppress(ImproperlyConfigured):  # Django raises the error for the tasks that use this backend.
            if isinstance(backend := task_backends[alias], BaseBackend):
                queues += sorted(backend.queues)
    return dict.fromkeys(queues, Queue())


def task_to_job(task: Task[..., Any]) -> Definition:
    """Return a job with the task's name and options."""
    if task.func not in _definitions:
        # `using()` may have changed the queue of this copy of the task.
        declared = getattr(sys.modules[task.func.__module__], task.name, None)
        _definitions[task.func] = _build_job(cast("Task[..., Any]", declared) if isinstance(declared, Task) else task)
    return _definitions[task.func]


def _build_job(task: Task[..., Any]) -> Definition:
    task_options: JobOptions = getattr(task.func, OPTIONS, JobOptions())
    options: JobOptions = {"queue": task.queue_name, "retry": ONCE, **task_options}
    options["priority"] = convert_priority(task.priority)
    _backend_aliases[task.module_path] = task.backend
    unique = options.pop("unique", None)
    limits = check_limits(options.pop("limits", None) or (), "limits")
    options["plaintext_fields"] = [f"kwargs.{name}" for name in task_options.get("plaintext_fields", ())]
    definition = get_definition(
        job(task.module_path, **options)(perform_async if iscoroutinefunction(task.func) else perform)
    )
    payload = _TaskPayload(task)
    # The unique key omits a value that equals its default, but `perform` does not have the task's parameters.
    payload.optional_fields = task_optional_fields(task.func)
    definition = replace(
        definition,
        payload=payload,
        script=f"{task.func.__module__}:{task.func.__qualname__}",
        declared={**definition.declared, "unique": task_uniqueness(unique)} if unique else definition.declared,
        limits=task_limits(limits, task.func, task.takes_context),
    )
    definition.check_latest_wins(definition.declared.get("unique"), definition.declared.get("expires_in"))
    return definition


class _TaskPayload(ParametersPayload):
    """A schema in which a sender can omit any field, but cannot name another task."""

    def __init__(self, task: Task[..., Any]) -> None:
        field = partial(Parameter, kind=Parameter.KEYWORD_ONLY)
        path = field("task", annotation=cast("Any", Literal)[task.module_path], default=task.module_path)
        args = field("args", annotation=list[Any], default=[])
        super().__init__([path, args, field("kwargs", annotation=dict[str, Any], default={})])
        self._task = task

    def encode(self, value: object, *, edited: UnsetFields | None = None, by_name: bool = False) -> EncodedPayload:
        """Validate a raw JSON object, and return it as `enqueue()` would store it."""
        payload = super().encode(value).value
        return super().encode(payload | normalize_arguments(self._task, payload["args"], payload["kwargs"]))


def normalize_arguments(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `args` and `kwargs` to store, by name if an option or redaction needs it."""
    options: JobOptions = getattr(task.func, OPTIONS, JobOptions())
    needs_names = options.get("unique") or options.get("plaintext_fields")
    if needs_names or (args and has_secret_parameter(task.func)):
        passed = bind_arguments(task.func, task.takes_context, args, kwargs)
        return {"args": [], "kwargs": find_stored_defaults(task.func, options) | passed}
    return {"args": args, "kwargs": kwargs}


def convert_priority(priority: int) -> int:
    """Convert a Django priority (-100 to 100) to a run priority (0 to 9)."""
    # A priority above or below the default stays on the same side of it.
    return DEFAULT_PRIORITY + (math.ceil(priority / 20) if priority > 0 else math.floor(priority / 25))


def find_backend_alias(name: str, meta: Mapping[str, Any]) -> str | None:
    """Return the backend that enqueued a run, or else the backend that its task declares."""
    return meta.get("backend") or _backend_aliases.get(name)


def is_job_name(name: str) -> bool:
    try:
        return check_job_name(name) == name
    except InvalidOption:
        return False


def perform(task: str = "", args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:
    """Call a task in this thread."""
    result = _backend().get_result(current_context().run_id)
    with _send_signals(result) as context_args:
        value = normalize_json(result.task.call(*context_args, *args, **(kwargs or {})))
    _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


async def perform_async(task: str = "", args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:
    """Await a task on the event loop."""
    result = await _backend().aget_result(current_context().run_id)
    with _send_signals(result) as context_args:
        value = normalize_json(await result.task.acall(*context_args, *args, **(kwargs or {})))
    _finish(result, TaskResultStatus.SUCCESSFUL, value)
    return value


def _backend() -> BaseTaskBackend:
    """Return the backend of the current task, or raise `Fail` if it is unknown."""
    ctx = current_context()
    alias = find_backend_alias(ctx.job, ctx.meta)
    backend = None if alias is None else task_backends[alias]
    if not isinstance(backend, BaseBackend):
        raise Fail(f"Expected a task that declares an actorjobs backend, got {ctx.job}. Use enqueue() instead.")
    return backend


@contextmanager
def _send_signals(result: TaskResult[..., Any]) -> Generator[list[TaskContext[..., Any]]]:
    """Signal a task's start and any final failure, and yield its context arguments."""
    task_started.send(type(result.task.get_backend()), task_result=result)
    try:
        yield [TaskContext(task_result=result)] if result.task.takes_context else []
    except BaseException as error:
        if _is_terminal(error, result.task):
            task_error = TaskError(
                exception_class_path=_class_path(type(error)), traceback="".join(format_exception(error))
            )
            _finish(replace(result, errors=[*result.errors, task_error]), TaskResultStatus.FAILED)
        raise


def _is_terminal(error: BaseException, task: Task[..., Any]) -> bool:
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
    if ctx.cancel_reason is CancelReason.TIMEOUT:
        error = to_timeout(error)
    elif isinstance(inner, RetryLater | CancelledError | AttemptCanceled):
        return ctx.is_last_attempt
    return ctx.is_last_attempt or (ctx.job != ANY_TASK and not task_to_job(task).retry.allows(error))


def _finish(result: TaskResult[..., Any], status: TaskResultStatus, value: Any = None) -> None:
    finished = replace(result, status=status, finished_at=timezone.now())
    set_return_value(finished, value)
    task_finished.send(type(result.task.get_backend()), task_result=finished)


def _class_path(error: type[BaseException]) -> str:
    return f"{error.__module__}.{error.__qualname__}"
