from __future__ import annotations

from collections.abc import AsyncGenerator

import pytest

from tests.support.rabbitmq.conftest import node, node_of_module
from tests.support.rabbitmq.nodes import Node, delete_vhost, fresh_vhost

__all__ = ["node", "node_of_module"]


@pytest.fixture
async def url(node: Node) -> AsyncGenerator[str]:
    """Yield the URL of a new virtual host on a private node."""
    url = await fresh_vhost(node.ctl, node.url)
    yield url
    await delete_vhost(node.ctl, url)


@pytest.fixture
def vhost(url: str) -> str:
    return url.rpartition("/")[2]
