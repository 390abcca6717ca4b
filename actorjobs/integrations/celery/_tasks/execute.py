"""`call_task`: a job whose work is a Celery task, performed as a Celery worker would."""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import threading
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from inspect import Parameter, signature
from typing import Any, Final, cast

from celery import signals, states
from celery.app.task import Context
from celery.app.trace import build_tracer, setup_worker_optimizations
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.saferepr import saferepr
from kombu.pools import producers
from kombu.utils.json import dumps, object_hook

from actorjobs._jobs import Definition, JobContext
from actorjobs._jobs.context import current_context
from actorjobs.errors import Cancel, Fail, Snooze
from actorjobs.integrations.celery._tasks.backend import prepare_backend
from actorjobs.integrations.celery._transport.consumer import confirming
from actorjobs.integrations.celery._transport.message import (
    IN_REQUEST,
    extract_continuation,
    parse_datetime,
    read_json,
    soft_limit,
    time_limit,
)

POSITIONAL: Final = {Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD}
_RETRY: Final = "celery_retry"
"""The key of the checkpoint with what `self.retry()` has asked for: arguments, and changes to the request."""
_retries = ContextVar[list[Any] | None]("celery_retries")
"""The signatures that `self.retry()` would have published."""
_preparing = threading.Lock()
"""`@cache` alone would let several threads do what has to be done once."""


def call_task(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """In a `def` handler: perform this Celery task with these arguments, and return its result.

    The task gets a request as there, and what it does with it has the same effect: `self.retry()`, `Ignore`, `Reject`,
    `self.replace()`, the hooks of its class, signals, the result backend. What follows the task, such as a chain, a
    chord or errbacks, is published by Celery. Without `isolation=`, `SoftTimeLimitExceeded` does not interrupt a call
    that waits. Celery decides about retries: the job has `retry=aj.Retry(attempts=1)`.
    """
    ctx = current_context()
    facts: Mapping[str, Any] = ctx.meta.get("celery") or {}
    args, kwargs = _as_called(task, args, kwargs, facts.get("passed"))
    task_id = facts.get("id") or ctx.run_id
    request = _request(task, ctx, facts, task_id)
    if (asked := ctx.state.get(_RETRY)) is not None:
        args, kwargs, changed = read_json(asked)
        request |= {**changed, "parent_id": task_id}  # in Celery, the task has published its retry
        if request["expires"] and parse_datetime(request["expires"]) < datetime.now(UTC):
            prepare_backend(task.app)
            task.backend.mark_as_revoked(task_id, "expired", request=Context(request))
            raise Cancel("the task has expired before its retry")
    most = task.app.amqp.argsrepr_maxsize
    request |= {"argsrepr": saferepr(tuple(args), most), "kwargsrepr": saferepr(kwargs, most)}
    wanted = list[Any]()
    _retries.set(None if facts.get("is_trial") else wanted)  # a trial may be over before the retry is due
    seconds = soft_limit(facts) or time_limit(task.soft_time_limit or task.app.conf.task_soft_time_limit)
    with _preparing:
        tracer = _tracer(task)
    if facts.get("is_trial"):
        _outlive_sigterm()
        ctx.checkpoint_sync(has_begun=True)  # only now the trial acknowledges the message, or refuses to go on
    with _time_limit(seconds if has_time_limits(task.app) else None):
        result, info, *_ = tracer(task_id, [*args], kwargs, request)  # hooks get a list there, too
    if wanted:  # also if the task has caught `Retry`
        for retry in wanted[:-1]:
            _publish_retry(ctx, retry)
        raise _later(ctx, wanted[-1])
    if info is None:
        return result
    match info.state:
        case states.RETRY:
            raise Cancel(f"Celery's workers get the retry: {info.retval}")
        case states.IGNORED:
            raise Cancel(f"the task is to be ignored: {info.retval}")
        case states.REJECTED:
            rejected: Any = info.retval
            if rejected.requeue and task.acks_late:
                raise Snooze
            if not rejected.requeue:  # the main process of a Celery worker does this
                is_kept = not task.ignore_result or task.store_errors_even_if_ignored
                told = Context({**request, "args": args, "kwargs": kwargs})
                task.backend.mark_as_failure(task_id, rejected, request=told, store_result=is_kept)
            raise Fail(f"the task was rejected: {rejected.reason}")
        case _:
            raise info.retval


def has_time_limits(app: Any) -> bool:
    """Celery's pools `threads` and `solo` ignore them."""
    return app.conf.worker_pool not in ("threads", "solo")


def calls_task(definition: Definition) -> bool:
    """Whether the work of this job is a Celery task."""
    code = getattr(definition.handler, "__code__", None)
    return code is not None and call_task.__name__ in code.co_names


def get_celery_app(definition: Definition) -> Any:
    """The Celery application for which `migrate` has written this job, or None."""
    return getattr(definition.handler, "__globals__", {}).get("celery_app")


def _as_called(
    task: Any, args: tuple[Any, ...], kwargs: dict[str, Any], passed: Any
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The arguments as the producer has passed them: hooks and signals see which had names. `passed` is the number of
    those without, and the names of the others. Defaults were not passed."""
    if passed is None:
        return args, kwargs
    count, names = passed
    parameters = signature(task.run).parameters
    places = [name for name, one in parameters.items() if one.kind in POSITIONAL]
    positional, named = [*args[:count]], dict(kwargs)
    for name, value in zip(places[count:], args[count:], strict=False):
        if name in names or value != parameters[name].default:
            named[name] = value
    return tuple(map(_revived, positional)), {name: _revived(value) for name, value in named.items()}


def _revived(value: Any) -> Any:
    """The value with what Celery's JSON says in it: see `plan`."""
    if isinstance(value, dict):
        return object_hook({key: _revived(one) for key, one in cast("dict[str, Any]", value).items()})
    return [_revived(one) for one in cast("Iterable[Any]", value)] if isinstance(value, list) else value


@contextmanager
def _time_limit(seconds: float | None) -> Generator[None]:
    """Raise `SoftTimeLimitExceeded` in this thread when the time is up."""
    if not seconds:
        yield
        return
    thread, lock, is_over = ctypes.c_ulong(threading.get_ident()), threading.Lock(), False

    def signaled(*_: object) -> None:
        if not is_over:
            raise SoftTimeLimitExceeded

    if is_main := threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGUSR1, signaled)  # as in Celery. It stays, because the signal may come late

    def interrupt() -> None:
        with lock:
            if is_main and not is_over:
                signal.pthread_kill(thread.value, signal.SIGUSR1)
            elif not is_over:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(SoftTimeLimitExceeded))

    timer = threading.Timer(seconds, interrupt)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        with lock:
            is_over = True
            ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, None)  # it may not have been raised yet
        timer.cancel()


@cache
def _outlive_sigterm() -> None:
    """systemd and `pkill` send SIGTERM to the child processes of a trial, too. They have to finish their tasks."""
    if threading.current_thread() is threading.main_thread():
        before = signal.signal(signal.SIGTERM, lambda _number, _frame: None)  # its programs would inherit SIG_IGN
        os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, before))


@cache
def _prepare(app: Any) -> None:
    """What Celery does once in each of its processes."""
    setup_worker_optimizations(app)
    signals.worker_process_init.send(sender=None)
    prepare_backend(app)


@cache
def _tracer(task: Any) -> Any:
    _prepare(task.app)
    task.signature_from_request = partial(_signature, task.signature_from_request)
    return build_tracer(task.name, task, app=task.app)


def _signature(original: Any, *args: Any, **options: Any) -> Any:
    """`self.retry()` asks for the signature of the next try, and publishes it. Here the run starts again instead."""
    made, wanted = original(*args, **options), _retries.get(None)
    if "retries" in options and wanted is not None:
        made.apply_async = partial(wanted.append, made)
    return made


def _request(task: Any, ctx: JobContext[Any], facts: Mapping[str, Any], task_id: str) -> dict[str, Any]:
    return {
        **(facts.get("headers") or {}),  # Celery makes attributes of them, and `headers`
        **{name: facts.get(name) for name in IN_REQUEST},
        **extract_continuation(facts),
        "id": task_id,
        "task": task.name,
        "retries": facts.get("retries") or 0,
        "root_id": facts.get("root_id") or task_id,
        "replaced_task_nesting": facts.get("replaced_task_nesting") or 0,
        "reply_to": facts.get("reply_to"),
        "correlation_id": task_id,
        "hostname": socket.gethostname(),
        "delivery_info": {
            "exchange": "",
            "routing_key": ctx.queue,
            "priority": None,
            **(facts.get("route") or {}),
            "redelivered": ctx.attempt > ctx.failures + 1,
        },
    }


def _publish_retry(ctx: JobContext[Any], retry: Any) -> None:
    """Publish a retry to Celery's broker, because the run itself can carry only one."""
    facts: Mapping[str, Any] = ctx.meta.get("celery") or {}
    if not facts.get("route") and retry.options.get("queue") == ctx.queue:
        del retry.options["queue"]  # the run did not come from a message, so Celery's routes choose the queue
    app = retry.type.app
    with producers[confirming(app.connection_for_write())].acquire(block=True) as producer:
        retry.__class__.apply_async(retry, producer=producer)  # `_signature` has replaced the instance's method


def _later(ctx: JobContext[Any], retry: Any) -> Snooze:
    """What makes the run start again, with the arguments, number and times that Celery has given to the retry."""
    now = datetime.now(UTC)

    def moment(value: Any) -> datetime:
        return now + timedelta(seconds=value) if isinstance(value, int | float) else parse_datetime(value)

    options = retry.options
    times = {"eta": options.get("countdown") or options.get("eta"), "expires": options.get("expires")}
    changed = {name: moment(value).isoformat() if value else None for name, value in times.items()}
    wanted = [[*retry.args], {**retry.kwargs}, {**changed, "retries": options["retries"]}]
    ctx.checkpoint_sync(**{_RETRY: dumps(wanted)})
    return Snooze(max((moment(times["eta"] or 0) - now).total_seconds(), 0.0))
