"""Keep auto-instrumentation from tracing the library's own I/O.

Sentry and ddtrace ignore OpenTelemetry's flag, so each needs its own treatment.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

from opentelemetry import context
from opentelemetry.context import Context

from actorjobs._compat.opentelemetry import LEGACY_SUPPRESSION_KEY, get_suppression_key
from actorjobs.telemetry._tracing.agents import find_ddtrace, find_sentry

_KEY: Final = get_suppression_key()

_SENTRY_ERROR_INTEGRATIONS: Final = frozenset({"dedupe", "logging", "loguru"})
_DATADOG_USER_REJECT: Final = -1
_datadog_parent: ContextVar[Any] = ContextVar("actorjobs_datadog_parent")
"""The span or context that was active in ddtrace before the suppression."""


def suppress_instrumentation(*, suppress: bool = True) -> AbstractContextManager[None]:
    """Suppress instrumentation in the block, and in the tasks that it starts.

    Inside the block, wrap calls to the application's code with `suppress=False`.
    """
    if "sentry_sdk" in sys.modules or "ddtrace" in sys.modules:
        return _suppress_all(suppress)
    return _suppress_opentelemetry(suppress)


@contextmanager
def _suppress_all(suppress: bool) -> Generator[None]:
    sentry = find_sentry()
    ddtrace = find_ddtrace()
    with (
        _suppress_sentry(sentry, suppress) if sentry else nullcontext(),
        _suppress_ddtrace(ddtrace, suppress) if ddtrace else nullcontext(),
        _suppress_opentelemetry(suppress),
    ):
        yield


@contextmanager
def _suppress_opentelemetry(suppress: bool) -> Generator[None]:
    # Instrumentations read one key or the other, depending on their release.
    token = context.attach(Context({**context.get_current(), _KEY: suppress, LEGACY_SUPPRESSION_KEY: suppress}))
    try:
        yield
    finally:
        context.detach(token)


class _ErrorsOnlyClient:
    """A proxy for a Sentry client that disables the integrations that trace I/O.

    An unsampled parent would not be enough, because a `traces_sampler` overrides it and
    statements would still displace the application's breadcrumbs.
    """

    def __init__(self, client: Any) -> None:
        self.wrapped = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)

    def get_integration(self, name_or_class: Any) -> Any:
        name = getattr(name_or_class, "identifier", name_or_class)
        return self.wrapped.get_integration(name) if name in _SENTRY_ERROR_INTEGRATIONS else None


@contextmanager
def _suppress_sentry(sentry: Any, suppress: bool) -> Generator[None]:
    client = sentry.get_client()
    if not client.is_active() or isinstance(client, _ErrorsOnlyClient) == suppress:
        yield
        return
    with sentry.new_scope() as scope:
        scope.client = _ErrorsOnlyClient(client) if suppress else client.wrapped
        yield


@contextmanager
def _suppress_ddtrace(ddtrace: Any, suppress: bool) -> Generator[None]:
    """Put the block's spans in a rejected trace, because ddtrace cannot be paused."""
    provider = ddtrace.tracer.context_provider
    previous = provider.active()
    token = _datadog_parent.set(_datadog_parent.get(previous))
    # A bare context would apply only to the first span. This parent is never exported,
    # because the tracer did not start it.
    rejected = ddtrace.Span("actorjobs", context=ddtrace.Context(sampling_priority=_DATADOG_USER_REJECT))
    provider.activate(rejected if suppress else _datadog_parent.get())
    try:
        yield
    finally:
        rejected.finish()
        provider.activate(previous)
        _datadog_parent.reset(token)
