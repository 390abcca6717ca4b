"""Run a Celery task inside a job, as a Celery worker would."""

from __future__ import annotations

import sys
import threading
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import Any

from celery import signals, states
from celery.app import trace
from celery.app.task import Context
from celery.exceptions import Retry, SoftTimeLimitExceeded
from kombu.pools import producers
from kombu.utils.json import dumps

from actorjobs._compat.interrupts import raise_after
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler.context import JobContext, current_context
from actorjobs._model.retry import UncountedFailure
from actorjobs._model.run import parse_span_id
from actorjobs.errors import ActorJobsError, Cancel, Fail, Snooze
from actorjobs.integrations.celery._tasks.arguments import get_job_parameters, restore_arguments
from actorjobs.integrations.celery._tasks.backend import prepare_backend
from actorjobs.integrations.celery._tasks.failures import report_failure
from actorjobs.integrations.celery._tasks.request import DEAD_LETTERED_KEY, RETRY_KEY, build_request
from actorjobs.integrations.celery._transport.consumer import with_publisher_confirms
from actorjobs.integrations.celery._transport.message import (
    extract_reprs,
    parse_datetime,
    read_json,
    soft_limit,
    time_limit,
)
from actorjobs.telemetry._tracing.propagation import inject_context

_retries = ContextVar[list[tuple[Any, BaseException | None]]]("celery_retries")
"""The signatures that `self.retry()` would have published, each with its error."""
_prepare_lock = threading.RLock()
"""A lock for one-time setup, because neither `@cache` nor Sentry prevents concurrent calls."""


def call_task(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run a Celery task from a `def` handler, as a Celery worker would.

    The task gets a normal Celery request. `self.retry()`, `Ignore`, `Reject`,
    `self.replace()`, task hooks, signals and the result backend all work as they do in
    Celery. Celery publishes any chain, chord or errbacks that follow the task.

    Celery controls retries, so declare the job with `retry=aj.Retry(attempts=1)`. Each
    retry is recorded as a failed attempt, but does not count toward that limit.
    Without `isolation=`, `SoftTimeLimitExceeded` cannot interrupt a blocking call. If
    the task fails, its exception propagates.

    Args:
        task: The Celery task.
        *args: The task's positional arguments.
        **kwargs: The task's keyword arguments.

    Returns:
        The task's return value.

    Raises:
        Snooze: The task requested a retry, or was rejected with `requeue` and has
            `acks_late`.
        Cancel: The task raised `Ignore` or an error in its `throws`, expired before its
            retry, or published its retry to Celery's workers.
        Fail: The task raised `Reject` and is not requeued.
        ContextMissing: The function was called outside a handler.

    Example:
        ```python
        @aj.job("shop.tasks.add", retry=aj.Retry(attempts=1))
        def add(x: int, y: int) -> int:
            return call_task(celery_app.tasks["shop.tasks.add"], x, y)
        ```
    """  # noqa: DOC501
    ctx = current_context()
    metadata: Mapping[str, Any] = ctx.meta.get("celery") or {}
    request = build_request(task.app, task.name, ctx, *restore_arguments(task, args, kwargs, metadata.get("passed")))
    if inject_context() is None and parse_span_id(ctx.traceparent) is not None:
        # Without a current span, OpenTelemetry's Celery instrumentation needs this header to continue the trace.
        request["traceparent"] = ctx.traceparent
    task_id = request["id"]
    if RETRY_KEY in ctx.state and request["expires"] and parse_datetime(request["expires"]) < datetime.now(UTC):
        prepare_backend(task.app)
        task.backend.mark_as_revoked(task_id, "expired", request=Context(request))
        raise Cancel("The task expired before its retry.")
    retries: list[tuple[Any, BaseException | None]] = []
    _retries.set(retries)
    seconds = soft_limit(metadata) or time_limit(task.soft_time_limit or task.app.conf.task_soft_time_limit)
    with _prepare_lock:
        _prepare_task(task)
        tracer = _build_tracer(task)
    with raise_after(seconds, SoftTimeLimitExceeded) if seconds and has_time_limits(task.app) else nullcontext():
        result, info, *_ = tracer(task_id, request["args"], request["kwargs"], request)
    if retries:  # Retry even if the task caught `Retry`.
        for retry, _ in retries[:-1]:
            _publish_retry(ctx, retry)
        retry, error = retries[-1]
        if info is not None and info.state == states.RETRY:
            error = info.retval.exc or error
        delay = _checkpoint_retry(ctx, retry)
        raise UncountedFailure(delay) from (error or Retry(f"Retry in {delay:g} s"))
    if info is None:
        return result
    match info.state:
        case states.RETRY:
            raise Cancel(f"The retry was sent to Celery's workers: {info.retval}")
        case states.IGNORED:
            raise Cancel(f"The task raised Ignore: {info.retval}")
        case states.REJECTED:
            rejected: Any = info.retval
            if rejected.requeue and task.acks_late:
                raise Snooze
            if not rejected.requeue:  # In Celery, the worker's main process records this failure.
                report_failure(task, Context(request), rejected)
            _reset_retries(ctx)
            raise Fail(f"The task was rejected: {rejected.reason}")
        case _ if task.throws and isinstance(info.retval, task.throws):
            raise Cancel(f"The task raised {type(info.retval).__name__}: {info.retval}") from info.retval
        case _:
            if ctx.is_last_attempt:
                _reset_retries(ctx)
            raise info.retval


def _reset_retries(ctx: JobContext[Any]) -> None:
    """Give the task all of its retries again, in case an operator retries the dead letter."""
    state: dict[str, Any] = {**ctx.state, DEAD_LETTERED_KEY: ctx.attempt}
    if (retry_state := ctx.state.get(RETRY_KEY)) is not None:
        args, kwargs, changed = read_json(retry_state)
        changed.pop("retries", None)
        state[RETRY_KEY] = dumps([args, kwargs, changed])
    with suppress(ActorJobsError):  # The task's own error is the one to record.
        ctx.checkpoint_sync(**state)


def has_time_limits(app: Any) -> bool:
    """Return `True` if the application's worker pool enforces time limits."""
    return app.conf.worker_pool not in ("threads", "solo")


def calls_task(definition: Definition) -> bool:
    """Return `True` if the job's handler uses `call_task`."""
    code = getattr(definition.handler, "__code__", None)
    return code is not None and call_task.__name__ in code.co_names


def get_celery_app(definition: Definition) -> Any:
    """Return the Celery application of a job generated by `migrate`, or `None`."""
    return getattr(definition.handler, "__globals__", {}).get("celery_app")


def instrument_tasks(app: Any) -> None:
    """Build a tracer for every task, as each process of a Celery worker does.

    Sentry instruments a task when its tracer is built. Errbacks are called without a
    tracer, so their failures would otherwise go unreported.
    """
    with _prepare_lock:
        for task in list(app.tasks.values()):
            _build_tracer(task)


def _build_tracer(task: Any) -> Any:
    get_job_parameters(task)  # Cache the result before Sentry wraps the task.
    # Instrumentation such as Sentry's may replace `build_tracer` at any time, so
    # neither import it by name nor cache its result.
    return trace.build_tracer(task.name, task, app=task.app)


@cache
def _prepare(app: Any) -> None:
    """Run Celery's per-process setup."""
    trace.setup_worker_optimizations(app)
    signals.worker_process_init.send(sender=None)
    prepare_backend(app)
    instrument_tasks(app)


@cache
def _prepare_task(task: Any) -> None:
    _prepare(task.app)
    task.signature_from_request = partial(_intercept_retry, task.signature_from_request)
    task.retry = partial(_retry_and_capture_error, task.retry)


def _intercept_retry(original: Any, *args: Any, **options: Any) -> Any:
    """Build a signature, capturing it instead of publishing it if it is a retry."""
    task_signature = original(*args, **options)
    retries = _retries.get(None)
    if "retries" in options and retries is not None:
        task_signature.apply_async = partial(retries.append, (task_signature, sys.exception()))
    return task_signature


def _retry_and_capture_error(original: Any, /, *args: Any, **options: Any) -> Any:
    """Call `self.retry()` and capture its `exc`, because the `Retry` may never leave the task."""
    try:
        outcome = original(*args, **options)
    except Retry as raised:
        _capture_error(raised)
        raise
    _capture_error(outcome)
    return outcome


def _capture_error(outcome: Any) -> None:
    retries = _retries.get(None)
    if retries and isinstance(outcome, Retry) and isinstance(outcome.exc, BaseException):
        task_signature, _ = retries[-1]
        retries[-1] = (task_signature, outcome.exc)


def _publish_retry(ctx: JobContext[Any], retry: Any) -> None:
    """Publish an extra retry to Celery's broker.

    A task may request several retries, but its run can perform only one of them.
    """
    metadata: Mapping[str, Any] = ctx.meta.get("celery") or {}
    if not metadata.get("route") and retry.options.get("queue") == ctx.queue:
        del retry.options["queue"]  # The run did not come from a message, so Celery's routes choose the queue.
    app = retry.type.app
    with producers[with_publisher_confirms(app.connection_for_write())].acquire(block=True) as producer:
        # Call the class's method, because `_intercept_retry` replaced it on the
        # instance.
        retry.__class__.apply_async(retry, producer=producer)


def _checkpoint_retry(ctx: JobContext[Any], retry: Any) -> float:
    """Checkpoint a retry's arguments, count and timing, and return its delay in seconds."""
    now = datetime.now(UTC)

    def to_datetime(value: Any) -> datetime:
        return now + timedelta(seconds=value) if isinstance(value, int | float) else parse_datetime(value)

    options = retry.options
    times = {"eta": options.get("countdown") or options.get("eta"), "expires": options.get("expires")}
    changed = {name: to_datetime(value).isoformat() if value else None for name, value in times.items()}
    state = [list(retry.args), {**retry.kwargs}, {**changed, **extract_reprs(options), "retries": options["retries"]}]
    ctx.checkpoint_sync(**{**ctx.state, RETRY_KEY: dumps(state)})
    return max((to_datetime(times["eta"] or 0) - now).total_seconds(), 0.0)
