"""Generate the job for a Celery task."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from inspect import Parameter
from typing import Any, Final

from actorjobs._compat.celery import dumps_pydantic_models
from actorjobs._jobs.subscriptions import is_pattern
from actorjobs._support.clock import MAX_DURATION
from actorjobs.integrations.celery._migration.notes import Kind, Note
from actorjobs.integrations.celery._migration.text import INDENT, INTEGRATION_MODULE, literal, quote, wrap_items
from actorjobs.integrations.celery._names import get_celery_queue, get_route, job_name, queue_name
from actorjobs.integrations.celery._tasks.arguments import get_job_parameters, get_run_method
from actorjobs.integrations.celery._tasks.execute import has_time_limits
from actorjobs.integrations.celery._transport.message import is_accepted, run_priority, time_limit

_NAMED: Final = {Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD}
_PASSED: Final[Mapping[Any, str]] = {
    Parameter.KEYWORD_ONLY: "{0}={0}",
    Parameter.VAR_POSITIONAL: "*{0} or ()",
    Parameter.VAR_KEYWORD: "**{0} or {{}}",
}
_VARIADIC_DECLARATIONS: Final[Mapping[Any, str]] = {
    Parameter.VAR_POSITIONAL: f"{INTEGRATION_MODULE}.ExtraArgs = None",
    Parameter.VAR_KEYWORD: f"{INTEGRATION_MODULE}.ExtraKwargs = None",
}
"""The job's declarations for `*args` and `**kwargs`."""
PROCESSES: Final = {"prefork", "processes", "solo"}
"""The Celery pools in which a task has a process to itself."""
_PERIODS: Final = {"s": 1, "m": 60, "h": 3600}
_ERRBACK: Final = re.compile(r"_*(req\w*|context|ctx|task)? _*(exc|err)\w* _*(tb|trace)\w*( .*)?")
"""The parameter names of an errback, as in `def on_error(request, exc, traceback)`."""
_ABOUT_COROUTINES: Final = (
    "The generated job does not await an async def task, so its runs fail. Make it a native job by declaring its "
    "handler with async def and moving the task's code into it."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratedJob:
    """A generated job, where `name` is the name of its function."""

    name: str
    source: str
    queue: str


def write_job(task: Any, aliases: Sequence[str], name: str, note: Note) -> GeneratedJob:
    """Generate the job for a task and its aliases."""
    parameters = get_job_parameters(task)
    options = _options(task, note)
    if inspect.iscoroutinefunction(get_run_method(task)):
        note(Kind.TO_DO, _ABOUT_COROUTINES)
    for alias in filter(is_pattern, aliases):
        note(Kind.TO_DO, f"The alias {alias!r} would be a topic pattern in routing_keys. Send the task by its name.")
    routing_keys = [alias for alias in aliases if not is_pattern(alias)]
    if routing_keys:
        options = {"routing_keys": literal(routing_keys) or "", **options}
    if _ERRBACK.fullmatch(" ".join(parameter.name for parameter in parameters)):
        return _write_errback(task, name, options, parameters[3:])
    declared = [_declaration(parameter) for parameter in parameters]
    named = [index for index, parameter in enumerate(parameters) if parameter.kind in _NAMED]
    if named and parameters[named[0]].kind is Parameter.KEYWORD_ONLY:
        declared.insert(named[0], "*")
    passed = [_PASSED.get(parameter.kind, "{0}").format(parameter.name) for parameter in parameters]
    source = wrap_items(f"def {name}(", declared, ") -> CeleryJSON:")
    call = wrap_items(
        f"{INDENT}return {INTEGRATION_MODULE}.call_task(", [f"celery_app.tasks[{_name(task)}]", *passed], ")"
    )
    return _build_job(task, name, options, source + call)


def _write_errback(task: Any, name: str, options: Mapping[str, str], others: Sequence[Parameter]) -> GeneratedJob:
    """Generate the job for an errback that takes `(request, exc, traceback, *others)`."""
    # The errback's handler is async.
    kept = {option: value for option, value in options.items() if option != "isolation"}
    declared = ["ctx: aj.JobContext", "request: CeleryJSON", *map(_declaration, others)]
    passed = [f"celery_app.tasks[{_name(task)}]", "ctx", "request", *(parameter.name for parameter in others)]
    source = wrap_items(f"async def {name}(", declared, ") -> None:")
    call = wrap_items(f"{INDENT}await {INTEGRATION_MODULE}.call_errback(", passed, ")")
    return _build_job(task, name, kept, source + call)


def _build_job(task: Any, name: str, options: Mapping[str, str], function: str) -> GeneratedJob:
    lines = "".join(f"{INDENT}{option}={value},\n" for option, value in options.items())
    decorator = f"@aj.job(\n{INDENT}{quote(job_name(str.__str__(task.name)))},\n{lines})\n"
    return GeneratedJob(name=name, source=decorator + function, queue=queue_name(get_celery_queue(task)))


def _name(task: Any) -> str:
    """Return the task's name, which may be an enum member, as a string literal."""
    return quote(str.__str__(task.name))


def get_task_function(task: Any) -> Any:
    """Return the task's original, undecorated function."""
    return inspect.unwrap(get_run_method(task))


def _declaration(parameter: Parameter) -> str:
    if parameter.kind in _VARIADIC_DECLARATIONS:
        return f"{parameter.name}: {_VARIADIC_DECLARATIONS[parameter.kind]}"
    if parameter.default is Parameter.empty:
        return f"{parameter.name}: CeleryJSON"
    return f"{parameter.name}: CeleryJSON = {_render_default(parameter.default)}"


def _render_default(default: Any) -> str:
    """Render a simple default, or `...` to let the task apply its own."""
    is_simple = default is None or type(default) in (bool, int, float, str)
    return (literal(default) if is_simple else None) or "..."


def _options(task: Any, note: Note) -> Mapping[str, str]:
    """Return the job's options as source code."""
    if task.serializer != task.app.conf.task_serializer and not is_accepted(task.app, task.serializer):
        note(Kind.DIFFERS, f"The bridge rejects messages serialized with {task.serializer}. Set serializer='json'.")
    if dumps_pydantic_models(task):
        note(Kind.DIFFERS, "Unlike delay(), dispatch() rejects Pydantic models. Pass model.model_dump(mode='json').")
    _note_lost_retries(task, note)
    options = {"queue": quote(queue_name(get_celery_queue(task))), "retry": "aj.Retry(attempts=1)"}
    options["max_size"] = "4 * 1024 * 1024"  # Celery has no size limit, so use the highest.
    if priority := run_priority(get_route(task).get("priority", task.priority), get_broker(task.app)):
        options["priority"] = str(priority)
    hard, soft = (getattr(task, name) or task.app.conf[f"task_{name}"] for name in ("time_limit", "soft_time_limit"))
    if not has_time_limits(task.app):
        hard = soft = None
    if hard:
        options["timeout"] = str(time_limit(hard))
    if hard or soft or task.app.conf.worker_pool in PROCESSES:  # A thread cannot be killed or interrupted.
        max_tasks = task.app.conf.worker_max_tasks_per_child
        options["isolation"] = f"aj.Process(recycle_after={max_tasks})" if max_tasks else '"process"'
    if isinstance(expires := getattr(task, "expires", None), int | float):
        options["expires_in"] = str(min(expires, MAX_DURATION))
    if task.rate_limit:
        number, _, period = str(task.rate_limit).partition("/")
        seconds = _PERIODS[period or "s"]
        if float(number) >= 1:
            options["limits"] = f"aj.Rate({round(float(number))}, per={seconds})"
        elif float(number) > 0:
            options["limits"] = f"aj.Rate(1, per={seconds / float(number):g})"
        note(Kind.DIFFERS, "The rate limit applies across all workers, not per worker.")
    return options


def _note_lost_retries(task: Any, note: Note) -> None:
    """Report the retries that rely on Celery's worker or broker, not on `self.retry()`."""
    if getattr(task, "retry_on_worker_lost", False):  # Celery 5.7 added this option.
        note(Kind.DIFFERS, "Despite retry_on_worker_lost, the run is dead-lettered if only its child process dies.")
    elif task.acks_late and task.reject_on_worker_lost:
        note(Kind.DIFFERS, "Despite reject_on_worker_lost, the run is dead-lettered if only its child process dies.")
    if not task.acks_late:
        return
    acks_on_timeout = getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)  # Celery 5.7 split the option.
    if not acks_on_timeout:
        note(Kind.DIFFERS, "A run that times out is dead-lettered, not requeued. To retry it, increase its attempts.")
    queue_arguments: Mapping[str, Any] = getattr(get_route(task)["queue"], "queue_arguments", None) or {}
    if "x-dead-letter-exchange" in queue_arguments:
        note(Kind.DIFFERS, "A rejected task never reaches the dead-letter exchange. To retry it, use self.retry().")


def get_broker(app: Any) -> str:
    """Return the broker's transport name, or its URL, which starts with that name."""
    return str(app.conf.broker_transport or app.conf.broker_write_url)
