"""Count PostgreSQL statements and round trips on the wire, which needs no server extension."""

from __future__ import annotations

import socket
import socketserver
import struct
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress

from sqlalchemy import make_url

_HEADER = struct.Struct("!cI")
_ENCRYPTION_REQUESTS = {struct.pack("!II", 8, code) for code in (80877103, 80877104)}
"""The `SSLRequest` and `GSSENCRequest` messages."""
_STATEMENT_ENDS = {b"C", b"E", b"I", b"s"}
"""`CommandComplete`, `ErrorResponse`, `EmptyQueryResponse` and `PortalSuspended`."""


class Proxy(socketserver.ThreadingTCPServer):
    """A proxy that counts round trips and finished statements, including `BEGIN` and `COMMIT`."""

    daemon_threads = True

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        target = make_url(url)
        self.target = (target.host, target.port or 5432)
        self.url = target.set(host="127.0.0.1", port=self.server_address[1]).render_as_string(hide_password=False)
        self.statements = 0
        self.round_trips = 0
        self.lock = threading.Lock()


class _Connection(socketserver.BaseRequestHandler):
    server: Proxy
    _is_awaiting_response = False

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection(self.server.target) as upstream:
            for side in (self.request, upstream):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self._forward_requests, args=(upstream,), daemon=True).start()
            with upstream.makefile("rb") as responses:
                while header := responses.read(_HEADER.size):
                    kind, length = _HEADER.unpack(header)
                    with self.server.lock:
                        self.server.statements += kind in _STATEMENT_ENDS
                        self.server.round_trips += self._is_awaiting_response
                        self._is_awaiting_response = False
                    self.request.sendall(header + responses.read(length - 4))

    def _forward_requests(self, upstream: socket.socket) -> None:
        with suppress(OSError):
            while data := self.request.recv(65536):
                if data in _ENCRYPTION_REQUESTS:
                    self.request.sendall(b"N")  # Encrypted responses could not be counted.
                else:
                    with self.server.lock:
                        self._is_awaiting_response = True
                    upstream.sendall(data)
            upstream.shutdown(socket.SHUT_WR)


@contextmanager
def counting_proxy(url: str) -> Generator[Proxy]:
    """Run a proxy for the database at `url` in background threads."""
    with Proxy(url) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
