"""Access the variables in which the OpenTelemetry API keeps its global providers.

The public getters search the environment until a provider is set, which is too slow
for every dispatch. The public setters work only once. If a variable is renamed,
callers fall back to the public getters.
"""

from __future__ import annotations

from typing import Any, cast

from opentelemetry import trace
from opentelemetry.metrics import _internal as metrics  # pyright: ignore[reportPrivateUsage]


def has_tracer_provider() -> bool:
    """Return whether a global tracer provider may have been set."""
    return getattr(trace, "_TRACER_PROVIDER", True) is not None


def has_meter_provider() -> bool:
    """Return whether a global meter provider may have been set."""
    return getattr(metrics, "_METER_PROVIDER", True) is not None


def set_temporary_tracer_provider(provider: trace.TracerProvider | None) -> None:
    """Set or clear the global tracer provider, so that `set_tracer_provider` can still replace it."""
    cast("Any", trace)._TRACER_PROVIDER = provider


def is_shut_down(provider: object) -> bool:
    """Return whether a provider is known to be shut down. The SDK has no public check."""
    return getattr(provider, "_shutdown", False) is True
