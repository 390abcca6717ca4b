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
    """Yield a unique namespace on the shared server, and delete it afterwards."""
    name = f"brokers-{uuid4().hex[:12]}"
    yield name
    await forget(rabbitmq_server, name)


@pytest.fixture
async def connection(rabbitmq_server: str) -> AsyncGenerator[Connection]:
    """Yield a connection that is independent of any runtime."""
    async with connect_first(parse_broker_url(rabbitmq_server), name="test:connection") as connection:
        yield connection


@pytest.fixture
async def topology(connection: Connection, namespace: str) -> Topology:
    """Declare the topology for a single queue named `work`."""
    topology = Topology(namespace)
    declarer = Declarer(topology)
    await declarer.shared(connection)
    await declarer.queue(connection, "work")
    return topology
