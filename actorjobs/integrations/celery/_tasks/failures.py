"""Report the failures that the main process of a Celery worker would report."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from billiard.einfo import ExceptionInfo
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import signals, states


def report_failure(task: Any, request: Any, error: Exception) -> None:
    """Record a task's failure, call its errbacks, and send `task_failure`.

    As in Celery 5.7, only a time limit also calls `on_failure()` and `after_return()`.
    """
    if isinstance(error, WorkerLostError) and _has_stored_success(task, request):
        return
    try:
        raise error
    except type(error):
        info: Any = ExceptionInfo()
    store_result = not _is_result_ignored(task, request) or task.store_errors_even_if_ignored
    task.backend.mark_as_failure(request.id, error, request=request, store_result=store_result)
    task.request_stack.push(request)
    try:
        signals.task_failure.send(
            sender=task,
            task_id=request.id,
            exception=error,
            args=request.args,
            kwargs=request.kwargs,
            traceback=error.__traceback__,
            einfo=info,
        )
        if isinstance(error, TimeLimitExceeded):
            task.on_failure(error, request.id, request.args, request.kwargs, info)
            task.after_return(states.FAILURE, error, request.id, request.args, request.kwargs, None)
    finally:
        task.request_stack.pop()


def _is_result_ignored(task: Any, request: Any) -> bool:
    return bool(task.ignore_result if request.ignore_result is None else request.ignore_result)


def _has_stored_success(task: Any, request: Any) -> bool:
    """Return `True` if the task had succeeded before its process died, for example in a hook."""
    with suppress(Exception):  # The backend may be disabled or unavailable.
        # Only the producer can read the results of the RPC backend.
        if not _is_result_ignored(task, request) and task.backend.as_uri() != "rpc://":
            return bool(task.backend.get_state(request.id) == states.SUCCESS)
    return False
