"""Serve Prometheus metrics for the CLI. Requires the `otel` extra."""

from __future__ import annotations

import socket
import threading
from typing import TYPE_CHECKING

from actorjobs._support.platform import listen_on_all_interfaces
from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics.instruments import get_meters

if TYPE_CHECKING:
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

    def start(self) -> MetricReader:
        """Start the server, and return the reader to pass to a meter provider.

        Raises:
            InvalidOption: The port is unavailable, the `otel` extra is missing, or the
                process already has a meter provider.
        """
        try:
            from opentelemetry.exporter.prometheus import PrometheusMetricReader
            from prometheus_client import make_wsgi_app  # pyright: ignore[reportUnknownVariableType]
        except ModuleNotFoundError as error:
            raise InvalidOption(f"Prometheus metrics require {error.name}. Install actorjobs[otel].") from None
        if get_meters(None) is not None:
            raise InvalidOption(
                "This process already has a meter provider. Add a Prometheus reader to it, and omit the metrics port."
            )
        try:
            listener = listen_on_all_interfaces(self.port)
        except OSError as error:
            raise InvalidOption(f"Cannot listen on metrics port {self.port}: {error.strerror or error}") from None
        server = _create_server(listener, make_wsgi_app())  # pyright: ignore[reportUnknownArgumentType]
        thread = threading.Thread(target=server.serve_forever, name="actorjobs-metrics", daemon=True)
        thread.start()
        self._serving = server, thread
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
