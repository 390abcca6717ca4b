"""Writes the job for a Celery task."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence
from inspect import Parameter
from typing import Any, Final

from celery import Task

from actorjobs._support.clock import MAX_DURATION
from actorjobs._support.frozen import frozen
from actorjobs.integrations.celery._migration.notes import Kind, Note
from actorjobs.integrations.celery._migration.text import INDENT, literal, quoted, wrapped
from actorjobs.integrations.celery._migration.types import ANY, HERE, TypeWriter
from actorjobs.integrations.celery._names import get_celery_queue, get_route, job_name, queue_name
from actorjobs.integrations.celery._tasks.execute import POSITIONAL, has_time_limits
from actorjobs.integrations.celery._transport.message import is_accepted, run_priority, time_limit

_NAMED: Final = {Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD}
_PASSED: Final[Mapping[Any, str]] = {
    Parameter.KEYWORD_ONLY: "{0}={0}",
    Parameter.VAR_POSITIONAL: "*{0} or ()",
    Parameter.VAR_KEYWORD: "**{0} or {{}}",
}
_OTHERS: Final[Mapping[Any, str]] = {
    Parameter.VAR_POSITIONAL: f"{HERE}.ExtraArgs = None",
    Parameter.VAR_KEYWORD: f"{HERE}.ExtraKwargs = None",
}
"""How a job declares arguments that it does not name."""
_CALL: Final[Any] = vars(Task)["__call__"]
_BEFORE: Final[Any] = vars(Task)["before_start"]
_ANY_CALL: Final = inspect.Signature(
    [Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kwargs", Parameter.VAR_KEYWORD)]
)
PROCESSES: Final = {"prefork", "processes", "solo"}
"""Pools of Celery's workers in which a task has its process for itself."""
_PERIODS: Final = {"s": 1, "m": 60, "h": 3600}
_ERRBACK: Final = re.compile(r"_*(req\w*|context|ctx|task)? _*(exc|err)\w* _*(tb|trace)\w*( .*)?")
"""The parameters of a function that Celery calls after a failure: `def on_error(request, exc, traceback)`."""


@frozen
class GeneratedJob:
    """`name` is the name of its function."""

    name: str
    source: str
    queue: str


def write_job(task: Any, aliases: Sequence[str], name: str, types: TypeWriter, note: Note) -> GeneratedJob:
    """The job for a task, which other names lead to as well."""
    parameters = _parameters(task, types)
    options = _options(task, note)
    if aliases:
        options = {"aliases": literal([job_name(one) for one in aliases]) or "", **options}
    if _ERRBACK.fullmatch(" ".join(one.name for one in parameters)):
        return _write_errback(task, name, options, types, parameters[3:])
    declared = [_declaration(one, types) for one in parameters]
    named = [index for index, one in enumerate(parameters) if one.kind in _NAMED]
    if named and parameters[named[0]].kind is Parameter.KEYWORD_ONLY:
        declared.insert(named[0], "*")
    passed = [_PASSED.get(one.kind, "{0}").format(one.name) for one in parameters]
    result = types.text(get_signature(task).return_annotation) or ANY
    # They are never changed: each run gets values of its own.
    excuse = "  # noqa: B006" if any(isinstance(one.default, list | dict | set) for one in parameters) else ""
    source = wrapped(f"def {name}(", declared, f") -> {result}:{excuse}")
    before = "" if result == "None" else "return "
    call = wrapped(f"{INDENT}{before}{HERE}.call_task(", [f"celery_app.tasks[{_name(task)}]", *passed], ")")
    return GeneratedJob(
        name=name, source=_decorator(task, options) + source + call, queue=queue_name(get_celery_queue(task))
    )


def _write_errback(
    task: Any, name: str, options: Mapping[str, str], types: TypeWriter, others: Sequence[Parameter]
) -> GeneratedJob:
    """The job for a function that takes the request, the error and its traceback before these `others`."""
    kept = {option: value for option, value in options.items() if option != "isolation"}  # it awaits the function
    declared = ["ctx: aj.JobContext", f"request: dict[str, {ANY}]", *(_declaration(one, types) for one in others)]
    passed = [f"celery_app.tasks[{_name(task)}]", "ctx", "request", *(one.name for one in others)]
    source = wrapped(f"async def {name}(", declared, ") -> None:")
    call = wrapped(f"{INDENT}await {HERE}.call_errback(", passed, ")")
    return GeneratedJob(
        name=name, source=_decorator(task, kept) + source + call, queue=queue_name(get_celery_queue(task))
    )


def _decorator(task: Any, options: Mapping[str, str]) -> str:
    lines = "".join(f"{INDENT}{option}={value},\n" for option, value in options.items())
    return f"@aj.job(\n{INDENT}{quoted(job_name(str.__str__(task.name)))},\n{lines})\n"


def _name(task: Any) -> str:
    """The name of the task, which may be a member of an enum."""
    return quoted(str.__str__(task.name))


def _run_of(task: Any) -> Any:
    """Without the wrapper that Celery adds for `autoretry_for`."""
    return getattr(task, "_orig_run", task.run)


def get_task_function(task: Any) -> Any:
    """The function that the application has written."""
    return inspect.unwrap(_run_of(task))


def _parameters(task: Any, types: TypeWriter) -> list[Parameter]:
    """The parameters that the job declares. Those that cannot be written, and what comes after them, go
    into the ones for other arguments: then Celery's function takes its own default."""
    given = [*get_signature(task).parameters.values()]
    kinds: dict[Any, Parameter] = {one.kind: one for one in given}
    unwritable = [index for index, one in enumerate(given) if not _is_writable(one, types)]
    places = [
        one for index, one in enumerate(given) if one.kind in POSITIONAL and index < min(unwritable, default=index + 1)
    ]
    named = [one for index, one in enumerate(given) if one.kind is Parameter.KEYWORD_ONLY and index not in unwritable]
    listed, others = kinds.get(Parameter.VAR_POSITIONAL), kinds.get(Parameter.VAR_KEYWORD)
    if unwritable:
        listed = listed or Parameter("more", Parameter.VAR_POSITIONAL)
    if unwritable or type(task).__call__ is not _CALL:  # its class may add arguments
        others = others or Parameter("others", Parameter.VAR_KEYWORD)
    return [*places, *filter(None, (listed, *named, others))]


def _is_writable(parameter: Parameter, types: TypeWriter) -> bool:
    """A default that is no literal, such as a `Decimal`, needs its type to come back out of JSON."""
    default = parameter.default
    if parameter.name in ("celery_app", "actorjobs"):  # it would hide what the job calls
        return False
    if default is Parameter.empty or literal(default) is not None:
        return True
    return types.text(parameter.annotation, default) is not None and types.value(default) is not None


def is_decorated(task: Any) -> bool:
    """Whether a decorator of the application's is between the task and its function."""
    return hasattr(_run_of(task), "__wrapped__")


def get_signature(task: Any) -> inspect.Signature:
    """What calls of the task pass. That is not known if Celery does not check them and other code comes in between."""
    kind: Any = task.__class__
    if not task.typing and (is_decorated(task) or kind.__call__ is not _CALL or kind.before_start is not _BEFORE):
        return _ANY_CALL
    try:
        return inspect.signature(task.run, eval_str=True)
    except Exception:  # a type that is imported only for type checkers
        return inspect.signature(task.run)


def _declaration(parameter: Parameter, types: TypeWriter) -> str:
    if parameter.kind in _OTHERS:
        return f"{parameter.name}: {_OTHERS[parameter.kind]}"
    default = parameter.default
    text = types.text(parameter.annotation, default)
    if default is Parameter.empty:
        return f"{parameter.name}: {text or ANY}"
    return f"{parameter.name}: {text or ANY} = {literal(default) or types.value(default)}"


def _options(task: Any, note: Note) -> Mapping[str, str]:
    """The options of the job, as source code."""
    if task.serializer != task.app.conf.task_serializer and not is_accepted(task.app, task.serializer):
        note(Kind.DIFFERS, f"the bridge refuses messages whose serializer is {task.serializer}: set serializer='json'")
    if task.acks_late and task.reject_on_worker_lost:
        note(Kind.DIFFERS, "reject_on_worker_lost: if only its child process dies, the run is dead-lettered")
    options = {"queue": quoted(queue_name(get_celery_queue(task))), "retry": "aj.Retry(attempts=1)"}
    if priority := run_priority(get_route(task).get("priority", task.priority), get_broker(task.app)):
        options["priority"] = str(priority)
    hard, soft = (getattr(task, one) or task.app.conf[f"task_{one}"] for one in ("time_limit", "soft_time_limit"))
    if not has_time_limits(task.app):
        hard = soft = None
    if hard:
        options["timeout"] = str(time_limit(hard))
    if hard or soft or task.app.conf.worker_pool in PROCESSES:  # a thread cannot be killed or interrupted
        most = task.app.conf.worker_max_tasks_per_child
        options["isolation"] = f"aj.Process(recycle_after={most})" if most else '"process"'
    if isinstance(expires := getattr(task, "expires", None), int | float):
        options["expires_in"] = str(min(expires, MAX_DURATION))
    if task.rate_limit:
        number, _, period = str(task.rate_limit).partition("/")
        seconds = _PERIODS[period or "s"]
        if float(number) >= 1:
            options["limits"] = f"aj.Rate({round(float(number))}, per={seconds})"
        elif float(number) > 0:
            options["limits"] = f"aj.Rate(1, per={seconds / float(number):g})"
        note(Kind.DIFFERS, "the rate limit counts in all workers together, not in each")
    return options


def get_broker(app: Any) -> str:
    """The kind of the application's broker, or its address, which begins with the kind."""
    return str(app.conf.broker_transport or app.conf.broker_write_url)
