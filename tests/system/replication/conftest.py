from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.system.replication.support import NO_CLUSTERS, Servers, has_cluster_programs


@pytest.fixture
def private_servers() -> Iterator[Servers]:
    if not has_cluster_programs():
        pytest.fail(NO_CLUSTERS)
    with Servers() as servers:
        yield servers
