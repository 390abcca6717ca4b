"""The logins that asyncmy 0.3 refuses by default, against a simulated server."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs.errors import InvalidOption
from tests.support.rabbitmq.certificates import Authority, has_openssl
from tests.support.waiting import TIMEOUT_SECONDS

GREETING = b"\x0a8.4.0\0\1\0\0\0saltsalt\0\xff\xff\x2d\2\0\x08\0\x15" + bytes(10) + b"saltsaltsalt\0"
PASSWORD_IS_NOT_CACHED = b"\1\4"
PUBLIC_KEY_REQUEST = b"\2"
CLEARTEXT_REQUEST = b"\xfemysql_clear_password\0"


def send(connection: socket.socket, sequence: int, packet: bytes) -> None:
    connection.sendall(len(packet).to_bytes(3, "little") + bytes([sequence]) + packet)


def receive(connection: socket.socket) -> bytes:
    size = int.from_bytes(connection.recv(4)[:3], "little")
    return connection.recv(size) if size else b""


def serve(listener: socket.socket, challenge: bytes, tls: ssl.SSLContext | None) -> bytes:
    """Send a challenge during one login, and return the response before disconnecting."""
    with ExitStack() as stack:
        with listener:
            connection = stack.enter_context(listener.accept()[0])
        connection.settimeout(TIMEOUT_SECONDS)
        send(connection, 0, GREETING + b"caching_sha2_password\0")
        receive(connection)
        if tls:
            connection = stack.enter_context(tls.wrap_socket(connection, server_side=True))
            receive(connection)
        send(connection, 3 if tls else 2, challenge)
        return receive(connection)


async def log_in(query: str, challenge: bytes, tls: ssl.SSLContext | None = None) -> bytes:
    """Return the store's response to a challenge, which is empty if it refuses."""
    listener = socket.create_server(("127.0.0.1", 0))
    listener.settimeout(TIMEOUT_SECONDS)
    url = f"mysql://ann:token@127.0.0.1:{listener.getsockname()[1]}/shop?{query}"
    response = asyncio.create_task(asyncio.to_thread(serve, listener, challenge, tls))
    with pytest.raises(aj.StoreUnavailable):
        async with aj.Runtime(store=url).client() as runtime:
            await runtime.runs.list()
    return await response


async def test_public_key_is_requested_for_an_uncached_password() -> None:
    assert await log_in("", PASSWORD_IS_NOT_CACHED) == PUBLIC_KEY_REQUEST


@pytest.mark.slow
@pytest.mark.skipif(not has_openssl(), reason="Requires openssl")
async def test_cleartext_token_is_sent_over_tls(tmp_path: Path) -> None:
    pair = Authority(tmp_path).issue("127.0.0.1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pair.certificate, pair.key)
    assert await log_in("ssl=require", CLEARTEXT_REQUEST, tls) == b"token\0"


async def test_cleartext_option_has_no_effect_without_tls() -> None:
    assert await log_in("enable_cleartext_plugin=true", CLEARTEXT_REQUEST) == b""


async def test_url_can_forbid_public_key_retrieval() -> None:
    query = "allow_public_key_retrieval=false"
    if not version("asyncmy").startswith("0.2."):
        assert await log_in(query, PASSWORD_IS_NOT_CACHED) == b""
    else:
        with pytest.raises(InvalidOption, match=r"requires asyncmy 0\.3"):
            async with aj.Runtime(store=f"mysql://db/shop?{query}").client():
                pass
