"""Tests for the HTTP server behind `--health-port`."""

from __future__ import annotations

import asyncio

import pytest

from actorjobs._cli.worker.health import health_server
from tests.support.ports import free_port, list_loopback_hosts
from tests.telemetry.support.prometheus import fetch


@pytest.mark.parametrize(("method", "body"), [(b"GET", b"ok\n"), (b"HEAD", b"")])
async def test_only_get_has_a_body(method: bytes, body: bytes) -> None:
    port = free_port()
    async with health_server(port, lambda: True):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(method + b" /ready HTTP/1.1\r\n\r\n")
        response = await reader.read()
        writer.close()
        await writer.wait_closed()
    assert b"Content-Length: 3" in response
    assert response.partition(b"\r\n\r\n")[2] == body


async def test_probes_are_served_over_ipv4_and_ipv6() -> None:
    port = free_port()
    async with health_server(port, lambda: True):
        for host in list_loopback_hosts():
            assert await asyncio.to_thread(fetch, f"http://{host}:{port}/live") == "ok\n"


async def test_probes_are_served_if_the_kernel_lacks_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.has_ipv6", False)
    port = free_port()
    async with health_server(port, lambda: True):
        assert await asyncio.to_thread(fetch, f"http://127.0.0.1:{port}/live") == "ok\n"
