"""Receive OTLP over HTTP, to verify that a system exports its spans."""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status


class Collector(ThreadingHTTPServer):
    """A receiver that keeps the trace IDs of spans without an error, and discards metrics."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self._traces: dict[int, set[bytes]] = {kind: set() for kind in Span.SpanKind.values()}
        self._lock = threading.Lock()

    def record(self, span: Span) -> None:
        if span.status.code != Status.STATUS_CODE_ERROR:
            with self._lock:
                self._traces[span.kind].add(span.trace_id)

    def count_traces(self) -> int:
        """Return the number of traces with spans of both a producer and a consumer."""
        with self._lock:
            return len(self._traces[Span.SPAN_KIND_PRODUCER] & self._traces[Span.SPAN_KIND_CONSUMER])


class _Connection(BaseHTTPRequestHandler):
    server: Collector
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        with suppress(ConnectionError):  # The exporting process was stopped.
            super().handle()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/v1/traces":
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                for scope in resource.scope_spans:
                    for span in scope.spans:
                        self.server.record(span)
        self.send_response_only(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


@contextmanager
def collect_traces() -> Generator[Collector]:
    """Run a collector in background threads."""
    with Collector() as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        try:
            yield collector
        finally:
            collector.shutdown()
