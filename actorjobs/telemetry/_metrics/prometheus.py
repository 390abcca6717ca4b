"""Serve Prometheus metrics for the CLI. Requires the `otel` extra."""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from opentelemetry.metrics import get_meter_provider

from actorjobs._support.platform import listen_on_all_interfaces
from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics.instruments import get_meters

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from wsgiref.simple_server import WSGIServer
    from wsgiref.types import WSGIApplication

    from opentelemetry.sdk.metrics.export import MetricReader


class MetricsServer:
    """An HTTP server for `/metrics`, listening on all interfaces.

    It runs in its own thread, so a busy event loop does not delay scrapes.
    """

    def __init__(self, *, port: int) -> None:
        self.port = port
        self._serving: tuple[WSGIServer, threading.Thread] | None = None

    def start(self) -> None:
        """Start the server.

        Raises:
            InvalidOption: The port is unavailable, or the `otel` extra is missing.
        """
        with _requiring_extra():
            from prometheus_client import make_wsgi_app  # pyright: ignore[reportUnknownVariableType]
        try:
            listener = listen_on_all_interfaces(self.port)
        except OSError as error:
            raise InvalidOption(f"Cannot listen on metrics port {self.port}: {error.strerror or error}") from None
        server = _create_server(listener, make_wsgi_app())  # pyright: ignore[reportUnknownArgumentType]
        thread = threading.Thread(target=server.serve_forever, name="actorjobs-metrics", daemon=True)
        thread.start()
        self._serving = server, thread

    def create_reader(self) -> MetricReader:
        """Return the reader whose metrics are served.

        If the process already has a meter provider, as under `opentelemetry-instrument`,
        the reader is added to that provider. Otherwise, pass it to a new provider.

        Raises:
            InvalidOption: The `otel` extra is missing, or the reader cannot be added to
                the existing meter provider.
        """
        add_reader = _find_add_reader()  # This must precede the import of the exporter.
        with _requiring_extra():
            from opentelemetry.exporter.prometheus import PrometheusMetricReader
        # The reader uses the global registry, so the application's own
        # `prometheus_client` metrics are served too.
        reader = PrometheusMetricReader()
        if add_reader is not None:
            add_reader(reader)
        return reader

    def stop(self) -> None:
        if self._serving is not None:
            server, thread = self._serving
            self._serving = None
            server.shutdown()
            server.server_close()
            thread.join(1.0)


@contextmanager
def _requiring_extra() -> Generator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        raise InvalidOption(f"Prometheus metrics require {error.name}. Install actorjobs[otel].") from None


def _find_add_reader() -> Callable[[MetricReader], None] | None:
    """Return the global provider's `add_metric_reader`, or `None` without a provider."""
    if get_meters(None) is None:
        return None
    # A second Prometheus reader would duplicate every series, and a provider does not list its readers.
    if "opentelemetry.exporter.prometheus" in sys.modules:
        raise InvalidOption(
            "--metrics-port must be the only Prometheus exporter, but this process already has a meter provider and "
            "has imported opentelemetry.exporter.prometheus. Remove that exporter from your application or from "
            "OTEL_METRICS_EXPORTER, or omit --metrics-port."
        )
    provider = get_meter_provider()
    add_reader: Callable[[MetricReader], None] | None = getattr(provider, "add_metric_reader", None)
    if add_reader is None:
        raise InvalidOption(
            "--metrics-port requires a meter provider with add_metric_reader(), but this process's "
            f"{type(provider).__name__} has no such method. Use the provider of opentelemetry-sdk 1.43 or later, or "
            "configure your provider with a Prometheus reader and omit --metrics-port."
        )
    return add_reader


def _create_server(listener: socket.socket, app: WSGIApplication) -> WSGIServer:
    """Create a WSGI server on a listening socket.

    The server in `prometheus_client` binds its own socket. On `::`, that socket refuses
    IPv4 on Windows, and on Linux with `net.ipv6.bindv6only`.
    """
    from socketserver import ThreadingMixIn
    from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

    class Handler(WSGIRequestHandler):
        def log_message(self, format: str, *args: object) -> None:
            """Keep scrapes out of the worker's log."""

    class Server(ThreadingMixIn, WSGIServer):
        daemon_threads = True

        def server_bind(self) -> None:
            self.socket.close()
            self.socket = listener
            self.server_name, self.server_port = listener.getsockname()[:2]
            self.setup_environ()

    server = Server(listener.getsockname(), Handler)
    server.set_app(app)
    return server
