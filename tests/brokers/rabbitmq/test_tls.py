"""TLS connections, which verify the broker's certificate unless the URL opts out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq import connect_first, parse_broker_url
from actorjobs.errors import BrokerUnavailable
from tests.brokers.pools import quick
from tests.support.rabbitmq.certificates import Authority, has_openssl
from tests.support.rabbitmq.nodes import Node, has_programs

pytestmark = [
    pytest.mark.skipif(not (has_programs() and has_openssl()), reason="needs rabbitmq-server and openssl"),
]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[Node]:
    """Yield a node whose certificate is valid for 127.0.0.1 but not for localhost."""
    node = Node(tmp_path_factory.mktemp("node"), certified=authority.issue("127.0.0.1"))
    try:
        asyncio.run(node.start())
        yield node
    finally:
        node.close()


async def fetch_version(url: str) -> str:
    async with connect_first(parse_broker_url(url), name="test:tls") as connection:
        return connection.version


async def connection_error(url: str) -> str:
    with pytest.raises(BrokerUnavailable) as caught:
        await fetch_version(url)
    return str(caught.value)


async def test_jobs_are_performed_over_tls(node: Node, authority: Authority, sqlite_url: str) -> None:
    options: dict[str, Any] = {"store": sqlite_url, "namespace": f"tls-{uuid4().hex[:8]}", "jobs": [quick]}
    async with aj.Runtime(broker=node.tls_url(cafile=str(authority.file)), **options) as worker:
        handle = await worker.dispatch(quick)
        assert await handle.result(timeout=60) == "done"
        assert not worker.health


async def test_rejects_unknown_authority(node: Node, tmp_path: Path) -> None:
    for options in ({}, {"cafile": str(Authority(tmp_path).file)}):
        message = await connection_error(node.tls_url(**options))
        assert "CERTIFICATE_VERIFY_FAILED" in message
        assert "certificate" in message
        assert f"127.0.0.1:{node.tls_url().rpartition(':')[2].partition('/')[0]}" in message


async def test_rejects_certificate_for_another_host(node: Node, authority: Authority) -> None:
    message = await connection_error(node.tls_url("localhost", cafile=str(authority.file)))
    assert "localhost" in message
    assert "Hostname mismatch" in message


async def test_no_verify_ssl_disables_verification(node: Node) -> None:
    assert await fetch_version(node.tls_url(no_verify_ssl="1"))
    assert await fetch_version(node.tls_url("localhost", no_verify_ssl="1"))


async def test_no_verify_ssl_zero_keeps_verification(node: Node) -> None:
    assert "CERTIFICATE_VERIFY_FAILED" in await connection_error(node.tls_url(no_verify_ssl="0"))


async def test_worker_reports_certificate_errors(node: Node, sqlite_url: str) -> None:
    with pytest.raises(BrokerUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
        async with aj.Runtime(broker=node.tls_url(), store=sqlite_url, jobs=[quick]):
            pass


async def test_missing_ca_file_is_named(node: Node) -> None:
    assert "/not/there.crt" in await connection_error(node.tls_url(cafile="/not/there.crt"))


async def test_plaintext_server_gives_an_ssl_error(node: Node) -> None:
    plain = node.url.replace("amqp://", "amqps://")
    assert "SSL" in await connection_error(plain + "?no_verify_ssl=1")
