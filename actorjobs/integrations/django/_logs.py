"""Reconcile Django's logging configuration with that of the `actorjobs` command."""

from __future__ import annotations

import logging
from collections.abc import Callable
from copy import copy
from functools import partial

from django.utils.log import RequireDebugTrue

from actorjobs._jobs.handler.context import running_context
from actorjobs.telemetry.logs import enable_loggers, find_handlers, is_console

TASK_LOGGERS = ("django.tasks", "django_tasks")


def reconcile_logs() -> None:
    """Make each line and traceback appear once per destination."""
    enable_loggers()
    handlers = list(filter(is_console, find_handlers("django")))
    if len(handlers) > 1 and any(isinstance(rule, RequireDebugTrue) for rule in handlers[0].filters):
        logging.getLogger("django").removeHandler(handlers[0])  # This is Django's default under `DEBUG`.
    worker_handlers = [handler for handler in find_handlers("actorjobs.runtime") if handler.level <= logging.WARNING]
    for handler in {handler for name in TASK_LOGGERS for handler in find_handlers(name)}:
        if handler in worker_handlers or (is_console(handler) and any(map(is_console, worker_handlers))):
            # Before Python 3.12, a filter cannot change a record for only one handler.
            vars(handler)["emit"] = partial(_emit_without_task_traceback, handler.emit)


def _emit_without_task_traceback(emit: Callable[[logging.LogRecord], None], record: logging.LogRecord) -> None:
    """Omit the traceback of the running task, which the worker logs with secrets redacted."""
    ctx = running_context()
    if ctx is not None and record.name in TASK_LOGGERS and ctx.run_id in record.getMessage():
        record = copy(record)
        record.exc_info = None
        record.exc_text = None
    emit(record)
