"""The values that release 0.4.0 was the first to store keep their meaning."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

import actorjobs as aj
from tests.project.compatibility.releases import jobs
from tests.project.compatibility.releases.stores import UPGRADED_AT, load_store, migrate, read_cases

pytestmark = pytest.mark.slow


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock(UPGRADED_AT)


@pytest.fixture
async def runtime(every_server: str | None, tmp_path: Path, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with load_store("v0_4_0", every_server, tmp_path) as url:
        await migrate(url)
        async with jobs.make_runtime(url, clock) as runtime:
            yield runtime


async def test_omitted_field_stays_set(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    cases = await read_cases(runtime)
    await clock.advance(jobs.DELAY_SECONDS)
    for name in ("cleared, succeeded", "cleared, scheduled"):
        change = await jobs.update.handle(cases[name].id).result()
        assert change.model_fields_set == {"phone"}


async def test_resuming_a_limit_starts_the_run_that_paused_it(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    pausing = (await read_cases(runtime))["pausing"]
    await runtime.limits.resume("crm")
    await clock.advance(1)
    assert len(await runtime.runs.attempts(pausing.id)) == 2
