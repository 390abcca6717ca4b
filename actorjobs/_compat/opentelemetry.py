"""The internals of OpenTelemetry."""

from __future__ import annotations

from typing import Any, Final, cast

from opentelemetry import context

from actorjobs._compat.changes import fallback

LEGACY_SUPPRESSION_KEY: Final = "suppress_instrumentation"


@fallback(LEGACY_SUPPRESSION_KEY, "opentelemetry-api", "instrumentation may trace the store's own queries")
def get_suppression_key() -> str:
    """Return the context key that suppresses instrumentation.

    The public helper is in `opentelemetry-instrumentation`, which is not a dependency,
    and it cannot lift the suppression for a nested block.
    """
    return str(cast("Any", context)._SUPPRESS_INSTRUMENTATION_KEY)
