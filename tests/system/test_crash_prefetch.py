"""Killing a worker uses up no attempt of its prefetched runs, and doesn't make them poison candidates."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._engine.fetcher import MAX_DEEP_PREFETCH
from tests.support.waiting import TIMEOUT_SECONDS, polling
from tests.system.apps.prefetch_app import once
from tests.system.support.fleet import Fleet

SLOTS = 10
RUNS = SLOTS + MAX_DEEP_PREFETCH


@pytest.mark.long
async def test_prefetched_runs_survive_repeated_kills(system_store_url: str, tmp_path: Path) -> None:
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "PREFETCH_HANGS": "1"}
    fleet = Fleet("tests.system.apps.prefetch_app:runtime", environment, tmp_path)
    async with aj.Runtime(store=system_store_url, jobs=[once]).client() as client:
        handles = await client.dispatch_many([once.envelope() for _ in range(RUNS)])
        for attempt in (1, 2):
            await fleet.start()
            try:
                async for _ in polling():
                    runs = (await client.runs.list(state="running", limit=RUNS)).runs
                    if [run.attempt for run in runs] == [attempt] * RUNS:
                        break
            finally:
                fleet.processes[-1].kill()
                await fleet.processes[-1].wait()

        await client.queues.pause("default")
        async with aj.Runtime(store=system_store_url, jobs=[once]) as rescuer:
            async for _ in polling():
                runs = (await client.runs.list(limit=RUNS)).runs
                if all(run.state != "running" for run in runs):
                    break
            await rescuer.queues.resume("default")
            assert [await handle.result(timeout=TIMEOUT_SECONDS) for handle in handles] == [0] * RUNS
    losses = Counter(run.lost_attempts for run in runs)
    assert losses[2] <= SLOTS
    assert losses[1] >= MAX_DEEP_PREFETCH
