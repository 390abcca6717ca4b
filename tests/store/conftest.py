from __future__ import annotations

import math
import socket
from collections.abc import Iterator

import pytest

from actorjobs._store.sql import scan_cursor
from tests.store.test_conformance import TestPostgres


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark virtual-clock PostgreSQL tests as repeats unless they advance the clock.

    The same tests already run against PostgreSQL's real clock.
    """
    for item in items:
        ignores_time = "travel" not in getattr(item, "fixturenames", [])
        if getattr(item, "cls", None) is TestPostgres and ignores_time and not item.get_closest_marker("core"):
            item.add_marker(pytest.mark.repeats)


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
