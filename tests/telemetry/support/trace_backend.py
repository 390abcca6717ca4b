"""An OTLP backend in this process that, like Jaeger and Tempo, takes only traces."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


@contextmanager
def serve_traces(protocol: str, sizes: list[int] | None = None) -> Iterator[tuple[str, list[tuple[str, str]]]]:
    """Yield the backend's URL, and a list that gets the service and name of each span.

    `sizes` gets the number of bytes in each request.
    """
    spans: list[tuple[str, str]] = []

    def receive(body: bytes) -> None:
        if sizes is not None:
            sizes.append(len(body))
        for group in ExportTraceServiceRequest.FromString(body).resource_spans:
            [service] = [item.value.string_value for item in group.resource.attributes if item.key == "service.name"]
            spans.extend((service, span.name) for scope in group.scope_spans for span in scope.spans)

    serve = _serve_grpc if protocol == "grpc" else _serve_http
    with serve(receive) as url:
        yield url, spans


@contextmanager
def _serve_grpc(receive: Callable[[bytes], None]) -> Iterator[str]:
    import grpc  # type: ignore[import-untyped, unused-ignore]

    def export(body: bytes, _context: object) -> bytes:
        receive(body)
        return b""

    methods = {"Export": grpc.unary_unary_rpc_method_handler(export)}
    handler = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
    with ThreadPoolExecutor(1) as executor:
        server = grpc.server(executor, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.stop(None).wait()


@contextmanager
def _serve_http(receive: Callable[[bytes], None]) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            is_traces = self.path == "/v1/traces"
            if is_traces:
                receive(body)
            self.send_response(200 if is_traces else 404)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            """Keep requests out of the test's output."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1/traces"
        finally:
            server.shutdown()
