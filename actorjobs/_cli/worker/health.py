"""The health of a worker over HTTP: `/live` while the event loop runs, `/ready` while the worker takes runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress

from actorjobs.errors import InvalidOption

REQUEST_SECONDS = 5.0
LONGEST_LINE = 1024


@asynccontextmanager
async def health_server(port: int | None, is_ready: Callable[[], bool]) -> AsyncGenerator[None]:
    """Serve both addresses on `port` of every interface, or nothing if it is None; `InvalidOption` if it is taken."""
    if port is None:
        yield
        return

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, ValueError, TimeoutError, asyncio.IncompleteReadError):
            async with asyncio.timeout(REQUEST_SECONDS):
                line = await reader.readline()
            status, body = _answer(line.decode("latin-1").split(), is_ready)
            head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\n"
            writer.write(f"{head}Connection: close\r\nCache-Control: no-store\r\n\r\n{body}".encode())
            await writer.drain()
        writer.close()

    try:
        server = await asyncio.start_server(serve, "0.0.0.0", port, limit=LONGEST_LINE)
    except OSError as error:
        raise InvalidOption(f"health port {port} cannot be used: {error.strerror or error}") from None
    try:
        yield
    finally:
        server.close()


def _answer(request: list[str], is_ready: Callable[[], bool]) -> tuple[str, str]:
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
