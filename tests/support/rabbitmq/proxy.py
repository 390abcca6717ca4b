"""A fault-injecting TCP proxy with a stable port."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlsplit

from tests.support.ports import free_port

CHUNK = 65536
DEFAULT_PORTS = {"postgresql": 5432, "postgres": 5432, "mysql": 3306, "mariadb": 3306}
RESET = struct.pack("ii", 1, 0)
"""A zero SO_LINGER, which makes close send RST and discard unsent data."""


@dataclass
class _Direction:
    """The faults that apply to one direction of all connections."""

    is_open: asyncio.Event = field(default_factory=asyncio.Event)
    delay: float = 0.0

    def __post_init__(self) -> None:
        self.is_open.set()


@dataclass(eq=False)
class _Connection:
    client: asyncio.StreamWriter
    server: asyncio.StreamWriter | None = None
    is_half_open: bool = False

    def reset(self) -> None:
        _reset(self.client)
        if self.server is not None:
            _reset(self.server)


class Proxy:
    """A proxy that forwards connections from `proxy.url` to the target URL.

    Use it as an async context manager. Faults can be combined and last until `heal()`,
    except `reset()` and `half_open()`, which are one-time events.
    """

    def __init__(self, target: str) -> None:
        parts = urlsplit(target)
        self._target = (parts.hostname or "127.0.0.1", parts.port or DEFAULT_PORTS.get(parts.scheme, 5672))
        self.port = free_port()
        credentials, at, _ = parts.netloc.rpartition("@")
        self.url = parts._replace(netloc=f"{credentials}{at}127.0.0.1:{self.port}").geturl()
        self.accepted: list[float] = []
        """The `time.monotonic()` timestamp of each accepted connection."""
        self._to_server = _Direction()
        self._to_client = _Direction()
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._listener: socket.socket | None = None
        self._acceptor: asyncio.Task[None] | None = None
        self._placeholder: socket.socket | None = None

    @property
    def connections(self) -> int:
        """The number of connections that are open on either side."""
        return len(self._connections)

    async def __aenter__(self) -> Self:
        self._listen()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.refuse()
        self.reset()
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        assert self._placeholder is not None
        self._placeholder.close()

    # --- faults -------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Clear all faults and deliver black-holed data, as TCP retransmission would."""
        for direction in (self._to_server, self._to_client):
            direction.delay = 0.0
            direction.is_open.set()
        if self._listener is None:
            self._listen()

    def black_hole(self, *, to_server: bool = True, to_client: bool = True) -> None:
        """Hold back all data and EOFs in the chosen directions, including on new connections."""
        for direction, is_held in ((self._to_server, to_server), (self._to_client, to_client)):
            if is_held:
                direction.is_open.clear()

    def delay(self, seconds: float, *, to_server: bool = True, to_client: bool = True) -> None:
        """Add latency without limiting throughput."""
        for direction, is_slow in ((self._to_server, to_server), (self._to_client, to_client)):
            if is_slow:
                direction.delay = seconds

    def reset(self) -> None:
        """Send RST to both sides of every connection. New connections are still accepted."""
        for connection in self._connections:
            connection.reset()

    def half_open(self) -> None:
        """Send RST to the clients only, leaving half-open connections on the server."""
        for connection in self._connections:
            connection.is_half_open = True
            _reset(connection.client)

    def refuse(self) -> None:
        """Refuse new connections without affecting existing connections."""
        if self._listener is None or self._acceptor is None:
            return
        self._acceptor.cancel()
        self._listener.close()
        self._listener = None
        # A bound socket that is not listening refuses connections and reserves the port.
        self._placeholder = _bind(self.port)

    # --- forwarding ---------------------------------------------------------------------------------------------

    def read_messages(
        self, from_client: asyncio.StreamReader, from_server: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> tuple[AsyncIterator[bytes], AsyncIterator[bytes]]:
        """Return the data to forward to the server and to the client. A subclass can parse it."""
        return read_chunks(from_client), read_chunks(from_server)

    def _listen(self) -> None:
        if self._placeholder is not None:
            self._placeholder.close()
            self._placeholder = None
        self._listener = _bind(self.port)
        self._listener.listen(100)
        self._listener.setblocking(False)
        self._acceptor = self._spawn(self._accept(self._listener))

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            accepted, _ = await loop.sock_accept(listener)
            self.accepted.append(time.monotonic())
            self._spawn(self._serve(accepted))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _serve(self, accepted: socket.socket) -> None:
        from_client, client = await asyncio.open_connection(sock=accepted)
        connection = _Connection(client)
        self._connections.add(connection)
        try:
            from_server, connection.server = await asyncio.open_connection(*self._target)
            requests, responses = self.read_messages(from_client, from_server, client)
            async with asyncio.TaskGroup() as group:
                group.create_task(_forward(requests, connection.server, self._to_server, connection))
                group.create_task(_forward(responses, client, self._to_client, connection))
        except OSError:  # The server is unreachable.
            pass
        finally:
            self._connections.discard(connection)
            connection.reset()


async def read_chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    while chunk := await reader.read(CHUNK):
        yield chunk


async def _forward(
    source: AsyncIterator[bytes], sink: asyncio.StreamWriter, direction: _Direction, connection: _Connection
) -> None:
    arrived: asyncio.Queue[tuple[float, bytes | None]] = asyncio.Queue()
    async with asyncio.TaskGroup() as group:
        group.create_task(_receive(source, arrived))
        group.create_task(_deliver(arrived, sink, direction, connection))


async def _receive(source: AsyncIterator[bytes], arrived: asyncio.Queue[tuple[float, bytes | None]]) -> None:
    """Queue chunks until EOF, which is queued as `b""`, or a reset, queued as `None`."""
    now = asyncio.get_running_loop().time
    try:
        with suppress(asyncio.IncompleteReadError):  # A subclass has read up to the EOF.
            async for chunk in source:
                arrived.put_nowait((now(), chunk))
    except OSError:
        arrived.put_nowait((now(), None))
    else:
        arrived.put_nowait((now(), b""))


async def _deliver(
    arrived: asyncio.Queue[tuple[float, bytes | None]],
    sink: asyncio.StreamWriter,
    direction: _Direction,
    connection: _Connection,
) -> None:
    """Deliver chunks, dropping them if the sink is closed so the source does not notice."""
    chunk: bytes | None = b"-"
    while chunk:
        at, chunk = await arrived.get()
        await asyncio.sleep(at + direction.delay - asyncio.get_running_loop().time())
        await direction.is_open.wait()
        if sink.is_closing():
            continue
        if chunk:
            with suppress(OSError):
                sink.write(chunk)
                await sink.drain()
        elif sink is connection.server and connection.is_half_open:
            return
        elif chunk is None:
            _reset(sink)
        else:
            with suppress(OSError):
                sink.write_eof()


def _bind(port: int) -> socket.socket:
    # Without the protocol, asyncio does not set TCP_NODELAY on accepted sockets.
    bound = socket.socket(proto=socket.IPPROTO_TCP)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("127.0.0.1", port))
    return bound


def _reset(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing():
        with suppress(OSError):
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        writer.transport.abort()
