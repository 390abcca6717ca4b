"""Capture the records of all loggers inside an attempt, for `keep_logs="INFO"`."""

from __future__ import annotations

import logging
from contextvars import ContextVar
from functools import cache

from actorjobs._compat.logging import intercept_records
from actorjobs._jobs.handler.context import ContextInternals, get_internals, running_context
from actorjobs._jobs.handler.logs import JOB_LOGGER, format_record

is_capture_paused: ContextVar[bool] = ContextVar("actorjobs_is_capture_paused", default=False)
"""Whether to skip records, because a child process has already captured them."""


@cache
def install_capture() -> None:
    """Start capturing. Outside an attempt that keeps logs, loggers behave as before."""
    intercept_records(_is_wanted, _capture)


def _is_wanted(logger: logging.Logger, level: int) -> bool:
    return _find_capturing_attempt(logger, level) is not None and _follows_root(logger)


def _capture(logger: logging.Logger, record: logging.LogRecord) -> bool:
    attempt = _find_capturing_attempt(logger, record.levelno)
    if attempt is None:
        return True
    if sink := attempt.get_log_sink(record.levelno):
        sink.append(format_record(record))
    return record.levelno >= logger.getEffectiveLevel()  # Otherwise, it was created only to be captured.


def _find_capturing_attempt(logger: logging.Logger, level: int) -> ContextInternals | None:
    ctx = running_context()
    if ctx is None:
        return None
    attempt = get_internals(ctx)
    keep = attempt.keep_logs
    if keep is None or not keep.all_loggers or level < keep.level or is_capture_paused.get():
        return None
    # `ctx.log` keeps its own records.
    return None if logger.name == JOB_LOGGER or logger.disabled or level <= logger.manager.disable else attempt


def _follows_root(logger: logging.Logger) -> bool:
    """Return `False` if the application has set a level for this logger or its package."""
    while logger.parent is not None:
        if logger.level:
            return False
        logger = logger.parent
    return True
