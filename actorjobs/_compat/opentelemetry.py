"""The internals of OpenTelemetry."""

from __future__ import annotations

from typing import Any, Final, cast

from opentelemetry import context, trace
from opentelemetry.metrics import _internal as metrics

from actorjobs._compat.changes import fallback

LEGACY_SUPPRESSION_KEY: Final = "suppress_instrumentation"


@fallback(LEGACY_SUPPRESSION_KEY, "opentelemetry-api", "instrumentation may trace the store's own queries")
def get_suppression_key() -> str:
    """Return the context key that suppresses instrumentation.

    The public helper is in `opentelemetry-instrumentation`, which is not a dependency,
    and it cannot lift the suppression for a nested block.
    """
    return str(cast("Any", context)._SUPPRESS_INSTRUMENTATION_KEY)


def has_tracer_provider() -> bool:
    """Return whether a global tracer provider may have been set.

    Until one is set, the public getter searches the environment, which is too slow for
    every dispatch. If the variable is renamed, callers fall back to that getter.
    """
    return getattr(trace, "_TRACER_PROVIDER", True) is not None


def has_meter_provider() -> bool:
    """Return whether a global meter provider may have been set, like `has_tracer_provider`."""
    return getattr(metrics, "_METER_PROVIDER", True) is not None


def set_temporary_tracer_provider(provider: trace.TracerProvider | None) -> None:
    """Set or clear the global tracer provider. Unlike the public setter, this can be undone."""
    cast("Any", trace)._TRACER_PROVIDER = provider


def is_shut_down(provider: object) -> bool:
    """Return whether a provider is known to be shut down. The SDK has no public check."""
    return getattr(provider, "_shutdown", False) is True
