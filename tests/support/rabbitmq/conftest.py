"""RabbitMQ fixtures: virtual hosts on the shared server, and private nodes for faults."""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import pytest

from tests.support import ROOT
from tests.support.rabbitmq.nodes import (
    IS_NEWEST,
    Cluster,
    Ctl,
    Node,
    PrivateServer,
    delete_vhost,
    fresh_vhost,
    has_programs,
    run_ctl,
)
from tests.support.rabbitmq.proxy import Proxy

P = TypeVar("P", bound=PrivateServer)

VARIABLE = "ACTORJOBS_TEST_RABBITMQ_URL"
NO_PROGRAMS = "rabbitmq-server is not installed. On Debian, install the rabbitmq-server package."
SERVICES = ROOT / ".services"
SERVICE = SERVICES / "newest" / "rabbitmq" if IS_NEWEST else SERVICES / "rabbitmq"


def _missing(reason: str) -> None:
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


@pytest.fixture(scope="session")
def rabbitmq_url(rabbitmq_server: str) -> str:
    """Return the URL of the shared server."""
    return rabbitmq_server


def _find_ctl(url: str) -> Ctl | None:
    """Return a rabbitmqctl runner if scripts/services started the server at `url`."""
    executable = SERVICE / "ctl"
    url_file = SERVICE / "url"
    if not (executable.exists() and os.access(url_file, os.R_OK) and url_file.read_text().strip() == url):
        return None
    return functools.partial(run_ctl, str(executable), "--quiet")


@pytest.fixture(scope="session")
def ctl(rabbitmq_url: str) -> Ctl:
    """Return a rabbitmqctl runner for the shared server. Do not change global settings."""
    ctl = _find_ctl(rabbitmq_url)
    if ctl is None:
        pytest.skip(f"The server at {VARIABLE} was not started by this checkout's scripts/services.")
    return ctl


@pytest.fixture
async def vhost(rabbitmq_url: str) -> AsyncGenerator[str]:
    """Yield the URL of a new virtual host or, without rabbitmqctl, of the shared server."""
    ctl = _find_ctl(rabbitmq_url)
    if ctl is None:
        yield rabbitmq_url
        return
    url = await fresh_vhost(ctl, rabbitmq_url)
    yield url
    await delete_vhost(ctl, url)


@pytest.fixture
async def proxy(vhost: str) -> AsyncGenerator[Proxy]:
    """Yield a fault-injecting proxy to the virtual host. Connect to `proxy.url`."""
    async with Proxy(vhost) as proxy:
        yield proxy


@contextmanager
def started(kind: Callable[[Path], P], directory: Path) -> Generator[P]:
    """Start a private node or cluster, and remove it afterwards."""
    if not has_programs():
        _missing(NO_PROGRAMS)
    server = kind(directory)
    try:
        asyncio.run(server.start())
        yield server
    finally:
        server.close()


@pytest.fixture(scope="module")
def node_of_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with started(Node, tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
async def node(node_of_module: Node) -> AsyncGenerator[Node]:
    """Yield the module's running node. Its queues and settings persist between tests."""
    yield node_of_module
    node_of_module.resume()
    await node_of_module.start()


@pytest.fixture(scope="module")
def cluster_of_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with started(Cluster, tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
async def cluster(cluster_of_module: Cluster) -> AsyncGenerator[Cluster]:
    """Yield the module's three-node cluster, with all nodes running."""
    yield cluster_of_module
    await cluster_of_module.restore()
