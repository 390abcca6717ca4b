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
from tests.project.docs.test_publishers import EXAMPLES, install_node_example
from tests.runtime.external.support import open_broker, wait_until_finished
from tests.support.ports import free_port
from tests.support.rabbitmq.conftest import started
from tests.support.rabbitmq.nodes import IS_NEWEST, Node

CLIENTS = EXAMPLES / "nodejs" / "clients"


@aj.job("mail:welcome", queue="mail")
async def welcome(email: str) -> str:
    return email


@pytest.fixture(scope="module")
def ports() -> dict[str, int]:
    return {"mqtt": free_port(), "stomp": free_port()}


@pytest.fixture(scope="module")
def node(ports: dict[str, int], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Yield a node with the protocol plugins."""
    plugins = ["rabbitmq_mqtt", "rabbitmq_stomp", "rabbitmq_amqp1_0"]
    settings = "\n".join(f"{name}.listeners.tcp.1 = 127.0.0.1:{port}" for name, port in ports.items())
    with started(lambda path: Node(path, plugins=plugins, settings=settings), tmp_path_factory.mktemp("node")) as node:
        yield node


async def publish(clients: Path, command: str, url: str) -> None:
    script, *options = command.split()
    await asyncio.to_thread(
        subprocess.run, ["node", script, url, "ada", *options], cwd=clients, timeout=120, check=True
    )


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_node_example(CLIENTS, tmp_path_factory.mktemp("clients"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "scheme", "has_tenant"),
    [
        ("nestjs.js", "amqp", True),
        ("stomp.js", "stomp", True),
        ("amqp10.js", "amqp", IS_NEWEST),
        ("mqtt.js", "mqtt", False),
        pytest.param(
            "mqtt.js 5", "mqtt", True, marks=pytest.mark.skipif(not IS_NEWEST, reason="Requires RabbitMQ 3.13.")
        ),
    ],
)
async def test_client_publishes_a_job(
    node: Node, ports: dict[str, int], clients: Path, sqlite_url: str, command: str, scheme: str, has_tenant: bool
) -> None:
    address = node.url.removeprefix("amqp://").rpartition(":")[0]
    async with aj.Runtime(jobs=[welcome], store=sqlite_url, broker=node.url) as worker:
        async with await aio_pika.connect(node.url) as connection:
            queue = await (await connection.channel()).get_queue("aj.v2:default:q.mail")
            await queue.bind("amq.topic", welcome.name)
        await publish(clients, command, f"{scheme}://{address}:{ports.get(scheme, node.port)}")
        [run] = await wait_until_finished(worker, 1)
    assert run.result == "ada"
    assert run.tenant == ("acme" if has_tenant else None)
    assert run.idempotency_key == (None if command == "mqtt.js" else "welcome-ada")


@pytest.mark.long
@pytest.mark.skipif(IS_NEWEST, reason="RabbitMQ 4 always converts application properties.")
async def test_unconverted_application_properties_are_rejected(node: Node, clients: Path, sqlite_url: str) -> None:
    script = (clients / "amqp10.js").read_text(encoding="utf-8")
    script = script.replace("isVersion3 ? {} : ", "").replace(
        "/exchange/amq.topic/mail:welcome", "/amq/queue/aj.v2:default:q.mail"
    )
    (clients / "properties.js").write_text(script, encoding="utf-8")
    async with (
        open_broker(node.url, "default", sqlite_url) as broker,
        broker.runtime(jobs=[welcome], queues={"mail": 1}),
    ):
        await publish(clients, "properties.js", node.url)
        assert "application properties" in await broker.take_reason()


def test_table_names_the_tested_versions() -> None:
    page = (EXAMPLES.parent / "docs" / "reference" / "wire-format.md").read_text(encoding="utf-8")
    versions = json.loads((CLIENTS / "package.json").read_text(encoding="utf-8"))["dependencies"]
    for package in ("amqplib", "@nestjs/microservices", "stompit", "rhea", "mqtt"):
        assert f"`{package}` {versions[package]}" in page
