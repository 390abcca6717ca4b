from __future__ import annotations

from collections.abc import AsyncGenerator
from uuid import uuid4

import pytest

pytest.register_assert_rewrite("tests.brokers.suite")

from actorjobs._brokers.rabbitmq import Declarer, Topology, connect_first, parse_broker_url  # noqa: E402
from actorjobs._brokers.rabbitmq.connection import Connection  # noqa: E402
from tests.brokers.topologies import forget  # noqa: E402


@pytest.fixture
async def namespace(rabbitmq_server: str) -> AsyncGenerator[str]:
    """A namespace of the test's own on the shared server; nothing is left of it."""
    name = f"brokers-{uuid4().hex[:12]}"
    yield name
    await forget(rabbitmq_server, name)


@pytest.fixture
async def link(rabbitmq_server: str) -> AsyncGenerator[Connection]:
    """A connection past the product."""
    async with connect_first(parse_broker_url(rabbitmq_server), name="test:link") as link:
        yield link


@pytest.fixture
async def topology(link: Connection, namespace: str) -> Topology:
    """What one queue `work` needs, declared."""
    topology = Topology(namespace)
    declarer = Declarer(topology)
    await declarer.ladder(link)
    await declarer.queue(link, "work")
    return topology
