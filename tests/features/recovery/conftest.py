from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from actorjobs.testing.harness import JobHarness
from tests.features.recovery.shop import JOBS, Shop, effects, failing, keys


@pytest.fixture
async def shop(every_url: str) -> AsyncIterator[Shop]:
    for record in (failing, effects, keys):
        record.clear()
    async with JobHarness(*JOBS, store=every_url) as harness:
        yield Shop(harness)
