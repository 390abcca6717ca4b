"""Count PostgreSQL statements and round trips on the wire, which needs no server extension."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator

from tests.support.rabbitmq.proxy import Proxy, read_chunks

_HEADER = struct.Struct("!cI")
_ENCRYPTION_REQUESTS = {struct.pack("!II", 8, code) for code in (80877103, 80877104)}
"""The `SSLRequest` and `GSSENCRequest` messages."""
_STATEMENT_ENDS = {b"C", b"E", b"I", b"s"}
"""`CommandComplete`, `ErrorResponse`, `EmptyQueryResponse` and `PortalSuspended`."""


class StatementCounter(Proxy):
    """A proxy that counts round trips and finished statements, including `BEGIN` and `COMMIT`."""

    statements = 0
    round_trips = 0

    def read_messages(
        self, from_client: asyncio.StreamReader, from_server: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> tuple[AsyncIterator[bytes], AsyncIterator[bytes]]:
        is_awaiting_response = False

        async def read_requests() -> AsyncIterator[bytes]:
            nonlocal is_awaiting_response
            async for chunk in read_chunks(from_client):
                if chunk in _ENCRYPTION_REQUESTS:
                    client.write(b"N")  # Encrypted responses could not be counted.
                else:
                    is_awaiting_response = True
                    yield chunk

        async def read_responses() -> AsyncIterator[bytes]:
            nonlocal is_awaiting_response
            while header := await from_server.readexactly(_HEADER.size):
                kind, length = _HEADER.unpack(header)
                self.statements += kind in _STATEMENT_ENDS
                self.round_trips += is_awaiting_response
                is_awaiting_response = False
                yield header + await from_server.readexactly(length - 4)

        return read_requests(), read_responses()
