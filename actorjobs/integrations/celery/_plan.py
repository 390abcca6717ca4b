"""Plan the runs for a Celery message, including its links, chain and errbacks."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from pydantic_core import to_jsonable_python

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.request import ArgsDispatchable, Dispatchable
from actorjobs._jobs.payloads import ParametersPayload
from actorjobs._jobs.subscriptions import is_pattern
from actorjobs._model.durable import GENERATED_KEY
from actorjobs._model.run import After, Envelope, without_job_delay
from actorjobs._runtime.runtime import Runtime, get_definitions
from actorjobs.errors import ActorJobsError, PayloadInvalid, UnknownJob
from actorjobs.integrations.celery._names import get_celery_queue, job_name, queue_name
from actorjobs.integrations.celery._tasks.execute import calls_task, get_celery_app, has_time_limits
from actorjobs.integrations.celery._transport.consumer import Message
from actorjobs.integrations.celery._transport.message import Call, read_message, read_signature, soft_limit

logger = logging.getLogger("actorjobs.broker")

MAX_RUNS: Final = 1000
"""The limit on runs per message, so that one message cannot stall the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedRun:
    """A run and the errbacks that start if it fails permanently."""

    run: Envelope
    errbacks: Sequence[Envelope]


def plan_message(
    runtime: Runtime, message: Message, accept: Collection[str], *, suffix: str = ""
) -> tuple[MessageRuns, str]:
    """Return the planned runs and the deduplication key for a message.

    `suffix` distinguishes identical messages.

    Raises:
        PayloadInvalid: The message cannot be turned into runs.
    """
    try:
        call, key = read_message(message, accept)
        key += suffix
        plan = MessageRuns(runtime, key)
        plan.add(call)
    except Exception as error:  # This includes Celery's decoding errors.
        reason = str(error) if isinstance(error, ActorJobsError) else f"{type(error).__name__}: {error}"
        name, task_id = map(message.headers.get, ("task", "id"))
        raise PayloadInvalid(f"Celery task {name} (ID {task_id}): {reason}") from error
    return plan, key


class MessageRuns:
    """The runs for one message, with idempotency keys derived from the message's key."""

    def __init__(self, runtime: Runtime, key: str) -> None:
        self._runtime = runtime
        self._key = key
        self._count = 0
        self.runs: list[PlannedRun] = []

    def add(self, call: Call, previous: Envelope | None = None) -> None:
        """Plan the run for a call and the runs that follow it.

        The run depends on `previous`, if given, and receives its result.

        Raises:
            UnknownJob: No job matches the task.
            PayloadInvalid: The call cannot become a run.
            InvalidOption: The call has an invalid option.
        """
        if len(self.runs) == MAX_RUNS:
            raise PayloadInvalid(f"The message exceeds the limit of {MAX_RUNS} runs.")
        definition = self._definition(call)
        run = self._envelope(definition, call, previous)
        if calls_task(definition):
            self.runs.append(PlannedRun(run=run, errbacks=()))  # Celery publishes the continuation.
            return
        if call.needs_celery:
            raise PayloadInvalid(
                f"{call.task} is followed by a chord, a group or a delayed task, which requires Celery. "
                f"Use call_task() in job {definition.name}."
            )
        errbacks = [self._errback(errback, call) for errback in call.errbacks]
        self.runs.append(PlannedRun(run=run, errbacks=[errback for errback in errbacks if errback is not None]))
        for link in call.links:
            self.add(read_signature(link, call), run)
        if call.chain:
            self.add(read_signature(call.chain[-1], call, chain=call.chain[:-1]), run)

    def _errback(self, signature: Any, call: Call) -> Envelope | None:
        """Return the run for an errback, or `None` if it cannot be planned.

        The errback receives the task ID, or the call's details if its first parameter
        is named `request`. An invalid errback must not keep the task from running.
        """
        try:
            definition = self._definition(read_signature(signature, call, first=call.id))
            names = definition.payload.fields
            first = call.request if names and names[0] == "request" else call.id
            errback_call = read_signature(signature, call, first=first)
            errback = self._envelope(definition, errback_call)
            # The batch already starts the errback only once.
            return errback.model_copy(update={"idempotency_key": None})
        except Exception as error:
            logger.warning(
                "Celery task %s (%s) will run without its errback %s: %s",
                call.task,
                call.id,
                signature.get("task"),
                error,
            )
            return None

    def _definition(self, call: Call) -> Definition:
        name = job_name(call.task)
        definitions = get_definitions(self._runtime).values()
        alias = None if is_pattern(call.task) else call.task  # Patterns apply only to routing keys.
        jobs = [job for job in definitions if job.name == name or alias in job.routing_keys]
        if not jobs and call.task.startswith("celery."):
            raise UnknownJob(
                f"{call.task} is a built-in task that only Celery's workers can run. Call the underlying task "
                "once per item, or dispatch a batch of runs."
            )
        if not jobs:
            raise UnknownJob(f"No job is registered for Celery task {call.task!r}. Add it to a job's routing_keys.")
        if len(jobs) == 1:
            return jobs[0]
        on_queue = [job for job in jobs if job.queue == queue_name(call.queue or "")]
        if len(on_queue) != 1:
            raise UnknownJob(
                f"Expected one job for Celery task {call.task!r}, got {sorted(job.name for job in jobs)}. "
                "Remove the task from the routing_keys of the others."
            )
        return on_queue[0]

    def _envelope(self, definition: Definition, call: Call, previous: Envelope | None = None) -> Envelope:
        self._count += 1
        takes_result = previous is not None and not call.is_immutable
        key = f"{GENERATED_KEY}celery)/{self._key}/{self._count}"
        options = {**call.options, "idempotency_key": key, "on_failed_key": "return"}
        if calls_task(definition):
            passed = {"passed": [len(call.args) + takes_result, [*call.kwargs]]}
            options["meta"] = {"celery": {**call.metadata, **passed, **call.celery_continuation}}
            if (app := get_celery_app(definition)) is not None:
                options["timeout"] = options["timeout"] if has_time_limits(app) else None
                options |= self._queue_option(app.tasks.get(call.task), call)
        else:
            options["timeout"] = soft_limit(call.metadata) or options["timeout"]
            options["priority"] = options["priority"] or None  # Fall back to the job's priority.
        if previous is None:
            return _build_envelope(definition, call.args, call.kwargs, options)
        if call.is_immutable:
            return _build_envelope(definition, call.args, call.kwargs, options | {"after": previous})
        return _build_dependent_envelope(definition, call.args, call.kwargs, options, previous)

    def _queue_option(self, task: Any, call: Call) -> Mapping[str, str]:
        """Return the `queue` option for a call sent to a non-default, declared queue."""
        if task is None or call.queue is None or call.queue == get_celery_queue(task):
            return {}
        return {"queue": name} if (name := queue_name(call.queue)) in self._runtime.declared_queues else {}


def _build_envelope(
    definition: Definition, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Envelope:
    """Build the envelope for a call.

    A job that takes a model gets its fields from `kwargs` or from a single dict.

    Raises:
        PayloadInvalid: The job takes a model, but the call passes other arguments.
    """
    if isinstance(definition.payload, ParametersPayload):
        _reject_lossy(definition, {**dict(zip(definition.payload.fields, args, strict=False)), **kwargs})
        return ArgsDispatchable[..., Any](definition).options(**options).envelope(*args, **kwargs)
    if len(args) > 1 or (args and kwargs):
        raise PayloadInvalid(f"{definition.name} takes a model. Call the task with keyword arguments or one dict.")
    arguments: Any = args[0] if args else kwargs
    if isinstance(arguments, dict):
        _reject_lossy(definition, cast("dict[str, Any]", arguments))
    fields: Any = to_jsonable_python(arguments)
    return Dispatchable[Any, Any](definition).options(**options).envelope(fields)


def _build_dependent_envelope(
    definition: Definition,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    previous: Envelope,
) -> Envelope:
    """Build the envelope for a call whose first argument is the previous run's result."""
    if not isinstance(definition.payload, ParametersPayload):
        if args:
            raise PayloadInvalid(
                f"{definition.name} takes a model, so it cannot follow a task and also take positional arguments."
            )
        step = Dispatchable[Any, Any](definition).options(**options).step(**kwargs)
        input_fields: Any = step._input_fields if kwargs else ()  # pyright: ignore[reportPrivateUsage]
    else:
        names = definition.payload.fields
        if len(args) >= len(names):
            raise PayloadInvalid(
                f"Too many arguments for {definition.name}: expected at most {len(names)}, "
                f"got the previous task's result and {len(args)} more."
            )
        named = {**dict(zip(names[1:], args, strict=False)), **kwargs}
        _reject_lossy(definition, named)
        step = ArgsDispatchable[..., Any](definition).options(**options).step(**named)
        input_fields = names[0]
    envelope = without_job_delay(step._request.envelope)  # pyright: ignore[reportPrivateUsage]
    return envelope.model_copy(update={"after": (After(id=previous.id, input_fields=input_fields),)})


def _reject_lossy(definition: Definition, arguments: Mapping[str, Any]) -> None:
    """Raise `PayloadInvalid` if a decimal, UUID, date or time would become a string."""
    if calls_task(definition):  # `CeleryJSON` preserves them, and the dispatch checks any other type.
        return
    typed = {
        name: kinds for name in definition.payload.fields or () if (kinds := _find_non_json_types(arguments.get(name)))
    }
    changed = definition.payload.partial.find_lossy_fields({name: arguments[name] for name in typed}) if typed else ()
    if changed:
        name = changed[0]
        kind = min(typed[name])
        raise PayloadInvalid(
            f"payload.{name} contains a value of type {kind}, which would become a string. Annotate parameter "
            f"{name!r} of job {definition.name} with a type such as {kind} or list[{kind}]."
        )


def _find_non_json_types(value: Any) -> set[str]:
    """Return the names of the non-JSON types that occur in a value."""
    if isinstance(value, dict | list):
        items = cast("Iterable[Any]", value.values() if isinstance(value, dict) else value)
        return {name for item in items for name in _find_non_json_types(item)}
    return set() if value is None or isinstance(value, str | int | float) else {type(value).__name__}
