from __future__ import annotations

import math
import socket
from collections.abc import AsyncGenerator, Iterator

import pytest

from actorjobs._store.sql import scan_cursor
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from tests.store.conformance import OpenStore
from tests.store.databases import opening
from tests.store.test_conformance import TestPostgres


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark virtual-clock PostgreSQL tests as `extended` unless they advance the clock.

    The same tests already run against PostgreSQL's real clock.
    """
    for item in items:
        ignores_time = "travel" not in getattr(item, "fixturenames", [])
        is_virtual_postgres = getattr(item, "cls", None) is TestPostgres
        if is_virtual_postgres and ignores_time and not item.get_closest_marker("quick_everywhere"):
            item.add_marker(pytest.mark.extended)


@pytest.fixture(autouse=True)
def disable_slow_scan_detection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep claims on a busy machine from counting as slow and skipping rows before the scan cursor."""
    monkeypatch.setattr(scan_cursor, "SLOW_SECONDS", math.inf)
    monkeypatch.setattr(scan_cursor, "CHEAP_SECONDS", math.inf)


@pytest.fixture
def closed_port() -> Iterator[int]:
    """Yield a port that rejects connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@pytest.fixture
async def open_store(every_url: str) -> AsyncGenerator[OpenStore]:
    async with opening(every_url) as open_store:
        yield open_store


@pytest.fixture
async def store(open_store: OpenStore, clock: Clock) -> Store:
    """Open a store on the virtual clock."""
    return await open_store("default", clock)


@pytest.fixture
async def peer(open_store: OpenStore, clock: Clock) -> Store:
    """Open a second store in the same namespace, as another process would."""
    return await open_store("default", clock)


@pytest.fixture
async def foreign(open_store: OpenStore, clock: Clock) -> Store:
    """Open a store in another namespace of the same database."""
    return await open_store("foreign", clock)
