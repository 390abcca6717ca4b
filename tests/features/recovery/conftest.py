from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest

from actorjobs.testing.harness import JobHarness
from tests.features.recovery.shop import JOBS, Shop, effects, failing, keys


@pytest.fixture
async def shop(every_url: str) -> AsyncIterator[Shop]:
    for record in (failing, effects, keys):
        record.clear()
    # The time of day would otherwise decide when a schedule ticks.
    async with JobHarness(*JOBS, store=every_url, start=datetime(2030, 1, 1, 0, 5, tzinfo=UTC)) as harness:
        yield Shop(harness)
