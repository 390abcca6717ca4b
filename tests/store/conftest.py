from __future__ import annotations

import math
import socket
from collections.abc import Iterator

import pytest

from actorjobs._store.sql import scan_cursor
from tests.store.test_conformance import TestPostgres


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """What needs no time to pass runs on PostgreSQL's own clock: doing so under a virtual clock too is a repetition."""
    for item in items:
        is_timeless = "travel" not in getattr(item, "fixturenames", [])
        if getattr(item, "cls", None) is TestPostgres and is_timeless and not item.get_closest_marker("core"):
            item.add_marker(pytest.mark.repeats)


@pytest.fixture(autouse=True)
def no_claim_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine each one would be, and then the next claims leave out what lies before their place."""
    monkeypatch.setattr(scan_cursor, "SLOW_SECONDS", math.inf)


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port on which nobody listens."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield taken.getsockname()[1]
