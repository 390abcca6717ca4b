"""What tests under a virtual clock share."""

from __future__ import annotations

import pytest

import actorjobs as aj


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock()


@pytest.fixture(params=["in_memory", pytest.param("postgres_url", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest) -> str:
    """A store in memory, and in the long tests PostgreSQL."""
    return "sqlite://" if request.param == "in_memory" else str(request.getfixturevalue(request.param))
