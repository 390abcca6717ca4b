"""The clients for other protocols, configured as documented, publish jobs."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aio_pika
import pytest

import actorjobs as aj
from tests.brokers.external.support import wait_until_finished
from tests.docs.test_publishers import EXAMPLES, install_node_example
from tests.support.ports import free_port
from tests.support.rabbitmq.conftest import started
from tests.support.rabbitmq.nodes import IS_NEWEST, Node

CLIENTS = EXAMPLES / "nodejs" / "clients"


@aj.job("mail:welcome", queue="mail")
async def welcome(email: str) -> str:
    return email


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Yield the URLs of a node with the protocol plugins, by scheme."""
    ports = {"mqtt": free_port(), "stomp": free_port()}
    plugins = ["rabbitmq_mqtt", "rabbitmq_stomp", "rabbitmq_amqp1_0"]
    settings = "\n".join(f"{name}.listeners.tcp.1 = 127.0.0.1:{port}" for name, port in ports.items())
    with started(lambda path: Node(path, plugins=plugins, settings=settings), tmp_path_factory.mktemp("node")) as node:
        address = node.url.removeprefix("amqp://").rpartition(":")[0]
        yield {name: f"{name}://{address}:{port}" for name, port in (ports | {"amqp": node.port}).items()}


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_node_example(CLIENTS, tmp_path_factory.mktemp("clients"))


@pytest.mark.system
@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "scheme", "has_headers"),
    [
        ("nestjs.js", "amqp", True),
        ("stomp.js", "stomp", True),
        ("amqp10.js", "amqp", True),
        ("mqtt.js", "mqtt", False),
        pytest.param(
            "mqtt.js 5", "mqtt", True, marks=pytest.mark.skipif(not IS_NEWEST, reason="Requires RabbitMQ 3.13.")
        ),
    ],
)
async def test_client_publishes_a_job(
    urls: dict[str, str], clients: Path, sqlite_url: str, command: str, scheme: str, has_headers: bool
) -> None:
    script, *options = command.split()
    async with aj.Runtime(jobs=[welcome], store=sqlite_url, broker=urls["amqp"]) as worker:
        async with await aio_pika.connect(urls["amqp"]) as connection:
            queue = await (await connection.channel()).get_queue("aj.v2:default:q.mail")
            await queue.bind("amq.topic", welcome.name)
        arguments = ["node", script, urls[scheme], "ada", *options]
        await asyncio.to_thread(subprocess.run, arguments, cwd=clients, timeout=120, check=True)
        [run] = await wait_until_finished(worker, 1)
    assert run.result == "ada"
    assert (run.tenant, run.idempotency_key) == (("acme", "welcome-ada") if has_headers else (None, None))


def test_table_names_the_tested_versions() -> None:
    page = (EXAMPLES.parent / "docs" / "jobs" / "publish.md").read_text(encoding="utf-8")
    versions = json.loads((CLIENTS / "package.json").read_text(encoding="utf-8"))["dependencies"]
    for package in ("amqplib", "@nestjs/microservices", "stompit", "rhea", "mqtt"):
        assert f"`{package}` {versions[package]}" in page
