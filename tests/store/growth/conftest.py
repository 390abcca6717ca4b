from __future__ import annotations

from collections.abc import AsyncIterator
from uuid import uuid4

import pytest

import actorjobs as aj
from actorjobs._runtime.internals import get_store
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
async def client(every_url: str, clock: VirtualClock) -> AsyncIterator[aj.Runtime]:
    async with aj.Runtime(jobs=[], store=every_url, namespace=uuid4().hex, clock=clock).client() as runtime:
        yield runtime


@pytest.fixture
def store(client: aj.Runtime) -> Store:
    return get_store(client)
