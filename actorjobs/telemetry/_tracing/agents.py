"""Support Sentry and ddtrace if the application has imported them. Never import them."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext
from typing import Any


def find_sentry() -> Any:
    """Return the module `sentry_sdk`, or `None`."""
    return _find_module("sentry_sdk", "new_scope")


def find_ddtrace() -> Any:
    """Return the module `ddtrace.trace`, or `None`."""
    return _find_module("ddtrace.trace", "tracer")


def _find_module(name: str, attribute: str) -> Any:
    """Return an imported module, unless it is too old or still loading."""
    module = sys.modules.get(name)
    return module if hasattr(module, attribute) else None


def keep_remote_parent(job: str) -> AbstractContextManager[object]:
    """Keep all of a block's spans in the trace that a child process has attached.

    ddtrace 4.16 drops a remote parent when its first child ends, so it needs a local span.
    """
    ddtrace = find_ddtrace()
    if ddtrace is None or ddtrace.tracer.current_trace_context() is None:
        return nullcontext()
    span: AbstractContextManager[object] = ddtrace.tracer.trace("actorjobs.handler", resource=job)
    return span


def flush_sentry(timeout_seconds: float) -> None:
    """Send Sentry's pending data, because a forked child has no exit handlers."""
    if (sentry := find_sentry()) is not None:
        sentry.flush(timeout_seconds)
