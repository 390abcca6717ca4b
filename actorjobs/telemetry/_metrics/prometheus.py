"""Serves metrics to Prometheus. Needs the extra `otel`. Only the command line uses it."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics.instruments import get_meters

if TYPE_CHECKING:
    from wsgiref.simple_server import WSGIServer

    from opentelemetry.sdk.metrics.export import MetricReader


class MetricsServer:
    """Serves `/metrics` on a port, by default on all interfaces. A separate thread answers, so a busy event loop does
    not delay it."""

    def __init__(self, *, port: int, host: str = "0.0.0.0") -> None:
        self.port = port
        self._host = host
        self._serving: tuple[WSGIServer, threading.Thread] | None = None

    def start(self) -> MetricReader:
        """The reader for a meter provider. `InvalidOption` when the port is taken, the extra is missing, or the process
        already has a provider that measures."""
        try:
            from opentelemetry.exporter.prometheus import PrometheusMetricReader
            from prometheus_client import start_http_server
        except ModuleNotFoundError as error:
            raise InvalidOption(f"metrics for Prometheus need {error.name}: install actorjobs[otel]") from None
        if get_meters(None) is not None:
            raise InvalidOption("this process has a meter provider: give that one a reader, and leave the port out")
        try:
            self._serving = start_http_server(self.port, self._host)
        except OSError as error:
            raise InvalidOption(f"metrics port {self.port} cannot be used: {error.strerror or error}") from None
        # The global registry, so that the application's own `prometheus_client` metrics are served too.
        return PrometheusMetricReader()

    def stop(self) -> None:
        if self._serving is not None:
            (server, thread), self._serving = self._serving, None
            server.shutdown()
            server.server_close()
            thread.join(1.0)
