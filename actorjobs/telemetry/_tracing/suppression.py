"""Keep OpenTelemetry's auto-instrumentation from tracing the library's own I/O."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from opentelemetry import context
from opentelemetry.context import Context

# Instrumentations read one of these keys, depending on their release. The API has no
# public name for the first.
_LEGACY_KEY: Final = "suppress_instrumentation"
_KEY: Final[str] = getattr(context, "_SUPPRESS_INSTRUMENTATION_KEY", _LEGACY_KEY)


@contextmanager
def suppress_instrumentation(*, suppress: bool = True) -> Generator[None]:
    """Suppress instrumentation in the block, and in the tasks that it starts.

    Inside the block, wrap calls to the application's code with `suppress=False`.
    """
    token = context.attach(Context({**context.get_current(), _KEY: suppress, _LEGACY_KEY: suppress}))
    try:
        yield
    finally:
        context.detach(token)
