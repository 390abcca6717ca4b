"""No transaction's round trips grow with its number of runs, keys, or batches.

To add an operation, decorate a function with `@operation()` in any module of this package.
"""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules

import pytest

from actorjobs._support import pacing
from tests.store import round_trips
from tests.store.databases import delete_all_rows
from tests.store.round_trips.support import OPERATIONS, count_round_trips

SMALL_SIZE = 3

for module in iter_modules(round_trips.__path__, f"{round_trips.__name__}."):
    import_module(module.name)


@pytest.fixture(autouse=True)
def disable_throttles(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the elapsed time from deciding whether a claim assigns partitions or sweeps."""
    monkeypatch.setattr(pacing, "_PACED", pacing._UNPACED)  # pyright: ignore[reportPrivateUsage]


@pytest.mark.parametrize("name", OPERATIONS)
async def test_round_trips_do_not_grow(any_url: str, name: str) -> None:
    perform, size, at_most = OPERATIONS[name]
    small = await count_round_trips(any_url, perform, SMALL_SIZE)
    await delete_all_rows(any_url)  # Worker IDs are unique across namespaces.
    large = await count_round_trips(any_url, perform, size)
    print(f"{name}: {small} round trips for {SMALL_SIZE}, and {large} for {size}")
    assert 0 < large <= small
    assert at_most is None or large <= at_most
