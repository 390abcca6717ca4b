"""Intercept the records of all loggers, by wrapping two methods of `logging.Logger`.

A handler on the root logger would miss the records below the application's level, and
those of loggers that do not propagate. Lowering the root's level would change what the
application's handlers print, and the handler would make `logging.basicConfig()` a no-op.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import wraps

from actorjobs._compat.changes import warn_incompatible


def intercept_records(
    is_wanted: Callable[[logging.Logger, int], bool], capture: Callable[[logging.Logger, logging.LogRecord], bool]
) -> None:
    """Wrap the methods permanently, because other libraries wrap them too.

    Args:
        is_wanted: Return whether to create a record although its level is disabled.
        capture: Receive each record, and return whether the handlers should get it too.
    """
    _check_methods_are_called()
    is_enabled_for = logging.Logger.isEnabledFor
    call_handlers = logging.Logger.callHandlers

    @wraps(is_enabled_for)
    def is_enabled_or_wanted(self: logging.Logger, level: int) -> bool:
        return is_enabled_for(self, level) or is_wanted(self, level)

    @wraps(call_handlers)
    def capture_and_call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        if capture(self, record):
            call_handlers(self, record)

    setattr(logging.Logger, "isEnabledFor", is_enabled_or_wanted)  # noqa: B010
    setattr(logging.Logger, "callHandlers", capture_and_call_handlers)  # noqa: B010


def _check_methods_are_called() -> None:
    records: list[logging.LogRecord] = []
    probe = logging.Logger("actorjobs.probe", logging.ERROR)  # noqa: LOG001
    vars(probe).update(isEnabledFor=bool, callHandlers=records.append)  # `bool` enables every level.
    with suppress(Exception):  # The application's record factory may fail outside a request.
        probe.debug("")
        if not records:
            warn_incompatible("Python", "`keep_logs` may keep only the lines of `ctx.log`")
