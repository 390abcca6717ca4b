"""Export the demo's traces to an OTLP receiver, and detect a failed export."""

from __future__ import annotations

import logging
import os

from actorjobs._support.text import one_line
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.setup import configure

SERVICE_NAME = "actorjobs-demo"
FLUSH_SECONDS = 60.0


class TraceExport(logging.Handler):
    """An export to one receiver. The SDK reports failures only through its log."""

    def __init__(self, url: str) -> None:
        super().__init__(logging.ERROR)
        self._error: str | None = None
        _set_variables(url)
        self._telemetry = configure(service_name=SERVICE_NAME)
        if not self._telemetry:
            raise InvalidOption("Cannot export traces. Install actorjobs[otel], and check the OTEL_* variables.")
        logging.getLogger("opentelemetry").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self._error = self._error or one_line(record.getMessage())

    def finish(self) -> str | None:
        """Flush the remaining spans, and return the first export error, if any."""
        is_flushed = self._error is None and self._telemetry.close(FLUSH_SECONDS)
        return self._error or (None if is_flushed else f"Timed out after {FLUSH_SECONDS:.0f} s.")


def _set_variables(url: str) -> None:
    if not url.startswith(("http://", "https://")):
        raise InvalidOption("Expected --otlp to be a URL such as http://localhost:4317.")
    os.environ.pop("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", None)  # It would take precedence.
    os.environ.update(OTEL_EXPORTER_OTLP_ENDPOINT=url, OTEL_TRACES_EXPORTER="otlp", OTEL_METRICS_EXPORTER="none")
