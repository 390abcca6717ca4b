"""Serve a worker's liveness and readiness probes over HTTP.

`/live` succeeds while the event loop is running, and `/ready` while the worker is
accepting runs, which requires that each pool has had a working actor.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress

from actorjobs._support.platform import listen_on_all_interfaces
from actorjobs.errors import InvalidOption

REQUEST_TIMEOUT = 5.0
MAX_LINE_LENGTH = 1024


@asynccontextmanager
async def health_server(port: int | None, is_ready: Callable[[], bool]) -> AsyncGenerator[None]:
    """Serve both probes on all interfaces, or do nothing if `port` is `None`.

    Raises:
        InvalidOption: The port is unavailable.
    """
    if port is None:
        yield
        return

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, ValueError, TimeoutError, asyncio.IncompleteReadError):
            async with asyncio.timeout(REQUEST_TIMEOUT):
                line = await reader.readline()
            status, body = _build_response(line.decode("latin-1").split(), is_ready)
            head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\n"
            body = "" if line.startswith(b"HEAD ") else body
            writer.write(f"{head}Connection: close\r\nCache-Control: no-store\r\n\r\n{body}".encode())
            await writer.drain()
        writer.close()

    try:
        server = await asyncio.start_server(serve, sock=listen_on_all_interfaces(port), limit=MAX_LINE_LENGTH)
    except OSError as error:
        raise InvalidOption(f"Cannot listen on health port {port}: {error.strerror or error}.") from None
    try:
        yield
    finally:
        server.close()


def _build_response(request: list[str], is_ready: Callable[[], bool]) -> tuple[str, str]:
    if len(request) != 3 or not request[2].startswith("HTTP/"):
        return "400 Bad Request", "bad request\n"
    method, path, _ = request
    if method not in ("GET", "HEAD"):
        return "405 Method Not Allowed", ""
    match path.split("?")[0]:
        case "/live":
            return "200 OK", "ok\n"
        case "/ready" if is_ready():
            return "200 OK", "ok\n"
        case "/ready":
            return "503 Service Unavailable", "not ready\n"
        case _:
            return "404 Not Found", "not found\n"
