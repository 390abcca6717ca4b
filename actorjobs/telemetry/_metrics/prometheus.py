"""Serve Prometheus metrics for the CLI. Requires the `otel` extra."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics.instruments import get_meters

if TYPE_CHECKING:
    from wsgiref.simple_server import WSGIServer

    from opentelemetry.sdk.metrics.export import MetricReader


class MetricsServer:
    """An HTTP server for `/metrics`, listening on all interfaces by default.

    It runs in its own thread, so a busy event loop does not delay scrapes.
    """

    def __init__(self, *, port: int, host: str = "0.0.0.0") -> None:
        self.port = port
        self._host = host
        self._serving: tuple[WSGIServer, threading.Thread] | None = None

    def start(self) -> MetricReader:
        """Start the server, and return the reader to pass to a meter provider.

        Raises:
            InvalidOption: The port is unavailable, the `otel` extra is missing, or the
                process already has a meter provider.
        """
        try:
            from opentelemetry.exporter.prometheus import PrometheusMetricReader
            from prometheus_client import start_http_server
        except ModuleNotFoundError as error:
            raise InvalidOption(f"Prometheus metrics require {error.name}. Install actorjobs[otel].") from None
        if get_meters(None) is not None:
            raise InvalidOption(
                "This process already has a meter provider. Add a Prometheus reader to it, and omit the metrics port."
            )
        try:
            self._serving = start_http_server(self.port, self._host)
        except OSError as error:
            raise InvalidOption(f"Cannot listen on metrics port {self.port}: {error.strerror or error}") from None
        # The reader uses the global registry, so the application's own
        # `prometheus_client` metrics are served too.
        return PrometheusMetricReader()

    def stop(self) -> None:
        if self._serving is not None:
            server, thread = self._serving
            self._serving = None
            server.shutdown()
            server.server_close()
            thread.join(1.0)
