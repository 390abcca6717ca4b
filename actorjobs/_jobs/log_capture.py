"""Capture the records of all loggers inside an attempt, for `keep_logs="INFO"`.

A handler on the root logger cannot do this. The root's level would have to be lowered,
which changes what the application's handlers print, and the handler would turn
`logging.basicConfig()` into a no-op. Two methods of `logging.Logger` are wrapped
instead. Outside an attempt that captures logs, they behave like the originals.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from functools import cache, wraps

from actorjobs._jobs.context import ContextInternals
from actorjobs._jobs.dispatch.routing import running_handler
from actorjobs._jobs.logs import JOB_LOGGER

is_capture_paused: ContextVar[bool] = ContextVar("actorjobs_is_capture_paused", default=False)
"""Whether to skip records, because a child process has already captured them."""


@cache
def install_capture() -> None:
    """Wrap the methods once. They stay wrapped, because other libraries wrap them too."""
    is_enabled_for = logging.Logger.isEnabledFor
    call_handlers = logging.Logger.callHandlers

    @wraps(is_enabled_for)
    def is_enabled_or_captured(self: logging.Logger, level: int) -> bool:
        return is_enabled_for(self, level) or (_find_capturing_attempt(self, level) is not None and _follows_root(self))

    @wraps(call_handlers)
    def capture_and_call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        attempt = _find_capturing_attempt(self, record.levelno)
        if attempt is not None:
            attempt.keep_record(record)
            if record.levelno < self.getEffectiveLevel():  # The record was created only to be captured.
                return
        call_handlers(self, record)

    setattr(logging.Logger, "isEnabledFor", is_enabled_or_captured)  # noqa: B010
    setattr(logging.Logger, "callHandlers", capture_and_call_handlers)  # noqa: B010


def _find_capturing_attempt(logger: logging.Logger, level: int) -> ContextInternals | None:
    attempt = running_handler.get()
    if not isinstance(attempt, ContextInternals):
        return None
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
