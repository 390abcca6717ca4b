from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from uuid import uuid4

import pytest

from tests.brokers.topologies import forget
from tests.runtime.external.support import Broker, open_broker


@pytest.fixture(scope="module")
def shared_namespace(rabbitmq_server: str) -> Iterator[str]:
    """Yield one namespace per module, because declaring the delay queues is slow."""
    name = f"external-{uuid4().hex[:12]}"
    yield name
    asyncio.run(forget(rabbitmq_server, name))


@pytest.fixture
async def broker(rabbitmq_server: str, shared_namespace: str, sqlite_url: str) -> AsyncGenerator[Broker]:
    """Yield the module's namespace with a new work queue and rejected-messages queue."""
    async with open_broker(rabbitmq_server, shared_namespace, sqlite_url) as broker:
        yield broker
        await broker.channel.queue_delete(broker.work)
        await broker.channel.queue_delete(broker.rejected)


@pytest.fixture
def neighbor(broker: Broker, namespace: str) -> Broker:
    """Return another namespace on the same server and store."""
    return Broker(broker.url, namespace, broker.channel, broker.store)
