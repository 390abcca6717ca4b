"""Plans the runs for a message of Celery: that of its task, those that follow, and those that start if one fails."""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Any, Final, cast

from kombu.utils.json import dumps
from pydantic_core import to_jsonable_python

from actorjobs._jobs import ArgsDispatchable, Definition, Dispatchable
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs._jobs.steps.names import DISPATCH
from actorjobs._model.run import After, Envelope
from actorjobs._runtime import Runtime
from actorjobs._support.frozen import frozen
from actorjobs.errors import ActorJobsError, PayloadInvalid, UnknownJob
from actorjobs.integrations.celery._fields import merge_extras
from actorjobs.integrations.celery._names import get_celery_queue, job_name, queue_name
from actorjobs.integrations.celery._tasks.execute import calls_task, get_celery_app, has_time_limits
from actorjobs.integrations.celery._transport.consumer import Message
from actorjobs.integrations.celery._transport.message import Call, read_message, read_signature, soft_limit

logger = logging.getLogger("actorjobs.broker")

MOST_RUNS: Final = 1000
"""One message must not keep the others waiting."""


@frozen
class PlannedRun:
    """A run, and the runs that start if it is given up."""

    run: Envelope
    errbacks: Sequence[Envelope]


def plan_message(
    runtime: Runtime, message: Message, accept: Collection[str], *, suffix: str = ""
) -> tuple[MessageRuns, str]:
    """The runs for a message, and its key. The `suffix` tells two equal messages apart.
    `PayloadInvalid`, which names the task, if there can be no runs."""
    try:
        call, key = read_message(message, accept)
        key += suffix
        plan = MessageRuns(runtime, key)
        plan.add(call)
    except Exception as error:  # also what Celery raises for a message that it cannot read
        reason = str(error) if isinstance(error, ActorJobsError) else f"{type(error).__name__}: {error}"
        name, task_id = map(message.headers.get, ("task", "id"))
        raise PayloadInvalid(f"Celery task {name}: {reason} (id {task_id})") from error
    return plan, key


class MessageRuns:
    """All runs for one message. Planned again, they have the same idempotency keys."""

    def __init__(self, runtime: Runtime, key: str) -> None:
        """`key` belongs to the message."""
        self._runtime = runtime
        self._key = key
        self._count = 0
        self.runs: list[PlannedRun] = []

    def add(self, call: Call, before: Envelope | None = None) -> None:
        """Plan the run of a call and what follows it. `before` is the run that it waits for, and whose result it takes.
        `UnknownJob`, `PayloadInvalid` or `InvalidOption` for what cannot become a run."""
        if len(self.runs) == MOST_RUNS:
            raise PayloadInvalid(f"the message makes more than {MOST_RUNS} runs")
        definition = self._definition(call)
        run = self._envelope(definition, call, before)
        if calls_task(definition):
            self.runs.append(PlannedRun(run=run, errbacks=()))  # and Celery publishes what follows
            return
        if call.needs_celery:
            raise PayloadInvalid(
                f"what follows {call.task} is a chord, a group or has a delay, which needs Celery: let the job "
                f"{definition.name} use call_task()"
            )
        errbacks = [self._errback(one, call) for one in call.errbacks]
        self.runs.append(PlannedRun(run=run, errbacks=[one for one in errbacks if one is not None]))
        for link in call.links:
            self.add(read_signature(link, call), run)
        if call.chain:
            self.add(read_signature(call.chain[-1], call, chain=call.chain[:-1]), run)

    def _errback(self, signature: Any, call: Call) -> Envelope | None:
        """The run of an errback. It gets the id of the task, or as `request` what is known of the call. None if there
        can be none: the task itself has to be performed all the same."""
        try:
            definition = self._runtime.find(job_name(signature["task"]))
            names = definition.payload.fields if definition is not None else None
            first = call.request if names and names[0] == "request" else call.id
            errback_call = read_signature(signature, call, first=first)
            errback = self._envelope(self._definition(errback_call), errback_call)
            return errback.model_copy(update={"idempotency_key": None})  # its batch calls it once
        except Exception as error:
            logger.warning(
                "Celery task %s (%s) is performed without its errback %s: %s",
                call.task,
                call.id,
                signature.get("task"),
                error,
            )
            return None

    def _definition(self, call: Call) -> Definition:
        name = job_name(call.task)
        definition = self._runtime.find(name)
        if definition is None and call.task.startswith("celery."):
            raise UnknownJob(
                f"{call.task} is a part of Celery, which only its workers perform: let the producer call the task "
                "itself once for each item, or dispatch a batch of runs"
            )
        if definition is None:
            raise UnknownJob(f"no job is registered for the Celery task {call.task!r}: give one the alias {name!r}")
        return definition

    def _envelope(self, definition: Definition, call: Call, before: Envelope | None = None) -> Envelope:
        self._count += 1
        takes_result = before is not None and not call.is_immutable
        key = f"{DISPATCH}celery)/{self._key}/{self._count}"
        options = {**call.options, "idempotency_key": key, "on_failed_key": "return"}
        if calls_task(definition):
            passed = {"passed": [len(call.args) + takes_result, [*call.kwargs]]}
            options["meta"] = {"celery": {**call.metadata, **passed, **call.celery_continuation}}
            if (app := get_celery_app(definition)) is not None:
                options["timeout"] = options["timeout"] if has_time_limits(app) else None
                options |= self._chosen_queue(app.tasks.get(call.task), call)
        else:
            options["timeout"] = soft_limit(call.metadata) or options["timeout"]
            options["priority"] = options["priority"] or None  # its own
        if before is None:
            return _with_arguments(definition, call.args, call.kwargs, options)
        if call.is_immutable:
            return _with_arguments(definition, call.args, call.kwargs, options | {"after": before})
        return _with_result(definition, call.args, call.kwargs, options, before)

    def _chosen_queue(self, task: Any, call: Call) -> Mapping[str, str]:
        """The option for a call that was sent to another queue than that of its task, if the runtime has one for it."""
        if task is None or call.queue is None or call.queue == get_celery_queue(task):
            return {}
        return {"queue": name} if (name := queue_name(call.queue)) in self._runtime.declared_queues else {}


def _with_arguments(
    definition: Definition, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Envelope:
    """The run of a call with these arguments. A job that takes a model gets its fields from `kwargs`, or from a single
    dict."""
    if isinstance(definition.payload, ParametersPayload):
        args, kwargs = merge_extras(definition.payload, args, kwargs)
        kept = _kept(definition, {**dict(zip(definition.payload.fields, args, strict=False)), **kwargs})
        args = [kept.get(name, value) for name, value in zip_longest(definition.payload.fields[: len(args)], args)]
        kwargs = {name: kept.get(name, value) for name, value in kwargs.items()}
        return ArgsDispatchable[..., Any](definition).options(**options).envelope(*args, **kwargs)
    if len(args) > 1 or (args and kwargs):
        raise PayloadInvalid(f"{definition.name} takes a model: call the task with keyword arguments or with one dict")
    given: Any = args[0] if args else kwargs
    if isinstance(given, dict):
        _kept(definition, cast("dict[str, Any]", given))
    fields: Any = to_jsonable_python(given)
    return Dispatchable[Any, Any](definition).options(**options).envelope(fields)


def _with_result(
    definition: Definition, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any], before: Envelope
) -> Envelope:
    """The same with the result of the run before as the first argument."""
    if not isinstance(definition.payload, ParametersPayload):
        if args:
            raise PayloadInvalid(f"{definition.name} takes a model: it cannot follow a task with further arguments")
        step = Dispatchable[Any, Any](definition).options(**options).step(**kwargs)
        input_fields: Any = step.input_fields if kwargs else ()
    else:
        names = definition.payload.fields
        if len(args) >= len(names):
            raise PayloadInvalid(f"{definition.name} takes {len(names)} arguments, not a result and {len(args)} others")
        named = {**dict(zip(names[1:], args, strict=False)), **kwargs}
        step = ArgsDispatchable[..., Any](definition).options(**options).step(**{**named, **_kept(definition, named)})
        input_fields = names[0]
    return step.request.envelope.model_copy(update={"after": (After(id=before.id, input_fields=input_fields),)})


def _kept(definition: Definition, given: Mapping[str, Any]) -> Mapping[str, Any]:
    """Those arguments that the job would get as text, because it does not say their types: decimals, UUIDs, dates and
    times. They are as in Celery's JSON, which `call_task` reads. `PayloadInvalid` if the job has code of its own."""
    typed = {name: kinds for name in definition.payload.fields or () if (kinds := _types_in(given.get(name)))}
    changed = definition.payload.partial.changed({name: given[name] for name in typed}) if typed else ()
    if changed and not calls_task(definition):
        name, kind = changed[0], min(typed[changed[0]])
        raise PayloadInvalid(
            f"payload.{name} has a value of type {kind}, which would become text: give the parameter {name!r} of job "
            f"{definition.name} its type, such as {kind} or list[{kind}]"
        )
    return {name: json.loads(dumps(given[name])) for name in changed}


def _types_in(value: Any) -> set[str]:
    """The types of the values in it that plain JSON does not have."""
    if isinstance(value, dict | list):
        parts = cast("Iterable[Any]", value.values() if isinstance(value, dict) else value)
        return {name for part in parts for name in _types_in(part)}
    return set() if value is None or isinstance(value, str | int | float) else {type(value).__name__}
