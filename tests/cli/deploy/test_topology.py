"""`actorjobs topology` on a real server."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from uuid import uuid4

import aio_pika
import pytest

from actorjobs._brokers.rabbitmq import Topology
from tests.brokers.topologies import forget
from tests.cli.conftest import Cli


@pytest.fixture
def topology(cli: Cli, rabbitmq_server: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Topology]:
    namespace = f"topology-{uuid4().hex[:12]}"
    monkeypatch.setenv("ACTORJOBS_BROKER_URL", rabbitmq_server)
    monkeypatch.setenv("ACTORJOBS_NAMESPACE", namespace)
    cli.json("topology", "apply", "-Q", "emails")
    yield Topology(namespace)
    asyncio.run(forget(rabbitmq_server, namespace, ["emails"]))


def test_deleting_a_queue_spares_the_rejected_messages(cli: Cli, topology: Topology, rabbitmq_server: str) -> None:
    async def reject_message() -> None:
        async with await aio_pika.connect(rabbitmq_server) as connection:
            channel = await connection.channel()
            await channel.default_exchange.publish(aio_pika.Message(b"{}"), routing_key=topology.rejected)

    asyncio.run(reject_message())
    status, _, errors = cli("topology", "delete", "-Q", "emails", "--yes")
    assert status != 0
    assert "holds 1 rejected message" in errors
    assert "omit -Q" in errors
    assert cli.json("topology", "verify", "-Q", "emails") == {"differences": []}
    assert cli.json("topology", "delete", "--yes")["deleted"]
    cli.json("topology", "verify", "-Q", "emails", status=1)


def test_queue_is_deleted_if_nothing_was_rejected(cli: Cli, topology: Topology) -> None:
    assert cli.json("topology", "delete", "-Q", "emails", "--yes")["deleted"]
    cli.json("topology", "verify", "-Q", "emails", status=1)


def test_show_lists_the_resources_of_workers(cli: Cli, topology: Topology) -> None:
    _, output, _ = cli("topology", "show")
    assert f"queue {topology.workers} " in output
