from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._store.store import Store, open_store
from actorjobs._worker.liveness.lease import Lease


@pytest.fixture(autouse=True)
def private_lock_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # For subprocesses.


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock()


@pytest.fixture
async def store(sqlite_url: str, clock: aj.VirtualClock) -> AsyncIterator[Store]:
    store = await open_store(sqlite_url, namespace="default", clock=clock)
    yield store
    await store.close()


@pytest.fixture
async def lease(store: Store, clock: aj.VirtualClock) -> AsyncIterator[Lease]:
    lease = Lease(clock=clock)
    await clock.advance(100)  # At time zero, a sum and a difference of times would be equal.
    await lease.acquire(store)
    yield lease
    await lease.release(store)
