"""Test benches on the shared servers and on private RabbitMQ nodes.

The tests marked `extended` take several minutes in total, so they run only when `-m`
selects that marker. The command is in docs/dev/releasing.md.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from uuid import uuid4

import pytest

from tests.brokers.topologies import forget
from tests.support.rabbitmq.conftest import cluster, cluster_of_module, node, node_of_module
from tests.support.rabbitmq.nodes import Node
from tests.support.rabbitmq.proxy import Proxy
from tests.system.faults.bench import Bench

__all__ = ["cluster", "cluster_of_module", "node", "node_of_module"]


@pytest.fixture
def namespace() -> str:
    return f"faults-{uuid4().hex[:12]}"


@pytest.fixture
async def stack() -> AsyncGenerator[AsyncExitStack]:
    """Yield an exit stack that closes before the topology is deleted and the database emptied."""
    async with AsyncExitStack() as stack:
        yield stack


OpenBench = Callable[..., Awaitable[Bench]]


@pytest.fixture
async def bench(postgres_url: str, rabbitmq_server: str, namespace: str, tmp_path: Path) -> AsyncGenerator[Bench]:
    """Yield a bench with an open client on the shared servers."""
    async with AsyncExitStack() as stack:
        bench = Bench(store=postgres_url, broker=rabbitmq_server, namespace=namespace, directory=tmp_path, stack=stack)
        await bench.open_client()
        yield bench
    await forget(rabbitmq_server, namespace)


@pytest.fixture
async def proxy(rabbitmq_server: str) -> AsyncGenerator[Proxy]:
    """Yield a fault-injecting proxy to the shared RabbitMQ server."""
    async with Proxy(rabbitmq_server) as proxy:
        yield proxy


@pytest.fixture
async def store_proxy(postgres_url: str) -> AsyncGenerator[Proxy]:
    """Yield a fault-injecting proxy to PostgreSQL."""
    async with Proxy(postgres_url) as proxy:
        yield proxy


@pytest.fixture
async def node_bench(postgres_url: str, node: Node, namespace: str, tmp_path: Path) -> AsyncGenerator[Bench]:
    """Yield a bench with an open client on a private RabbitMQ node."""
    async with AsyncExitStack() as stack:
        bench = Bench(store=postgres_url, broker=node.url, namespace=namespace, directory=tmp_path, stack=stack)
        await bench.open_client()
        yield bench
        node.resume()
        await node.start()
        await node.set_alarm(False)
