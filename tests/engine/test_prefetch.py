"""A pool prefetches quick runs beyond its slots without delaying any of them."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

import actorjobs as aj
from actorjobs._engine import crew, fetcher
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

SLOTS = 4
QUICK_RUNS = 200


class Latch:
    """A latch that blocks handlers until the test opens it."""

    def __init__(self) -> None:
        self.opened = asyncio.Event()
        self.waiting = 0
        self.max_waiting = 0
        self.starts = Counter[str]()

    async def wait(self, run_id: str) -> None:
        self.starts[run_id] += 1
        self.waiting += 1
        self.max_waiting = max(self.max_waiting, self.waiting)
        try:
            await self.opened.wait()
        finally:
            self.waiting -= 1


latch = Latch()


@pytest.fixture(autouse=True)
def _reset_latch() -> None:
    global latch
    latch = Latch()


@pytest.fixture(autouse=True)
def _scale_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make empty runs count as quick, and keep prefetched runs, on any machine."""
    monkeypatch.setattr(fetcher, "PREFETCH_THRESHOLD_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(fetcher, "INITIAL_AVERAGE_SECONDS", 20 * TIMEOUT_SECONDS)
    monkeypatch.setattr(crew, "INITIAL_AVERAGE_SECONDS", 20 * TIMEOUT_SECONDS)
    monkeypatch.setattr(crew, "PREFETCH_SECONDS", TIMEOUT_SECONDS)


@aj.job("prefetch:work", queue="work")
async def work(ctx: aj.JobContext, is_slow: bool) -> None:
    if is_slow:
        await latch.wait(ctx.run_id)


async def _warm_up(runtime: aj.Runtime) -> None:
    """Perform enough quick runs for the pool to start prefetching."""
    handles = await runtime.dispatch_many([work.envelope(is_slow=False) for _ in range(QUICK_RUNS)])
    await asyncio.gather(*(handle.result(timeout=60) for handle in handles))


async def _dispatch_slow(runtime: aj.Runtime, count: int) -> list[aj.RunHandle[None]]:
    return await runtime.dispatch_many([work.envelope(is_slow=True) for _ in range(count)])


async def _until_running(runtime: aj.Runtime, count: int) -> None:
    async with asyncio.timeout(60):
        while len((await runtime.runs.list(state="running")).runs) < count:
            await asyncio.sleep(0.01)
    await until(lambda: latch.waiting >= SLOTS)


async def test_pool_claims_more_runs_than_it_has_slots(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, queues={"work": SLOTS}) as runtime:
        await _warm_up(runtime)
        handles = await _dispatch_slow(runtime, SLOTS * 4)
        await _until_running(runtime, SLOTS * 2)
        assert latch.waiting == SLOTS
        latch.opened.set()
        await asyncio.gather(*(handle.result(timeout=60) for handle in handles))
    assert latch.max_waiting == SLOTS


@pytest.mark.slow
async def test_prefetched_run_without_slot_is_released_to_other_workers(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(crew, "PREFETCH_SECONDS", 0.2)
    async with make_runtime(work, queues={"work": SLOTS}) as runtime:
        await _warm_up(runtime)
        handles = await _dispatch_slow(runtime, SLOTS * 2)
        for handle in handles:  # A prefetched run may already have been released.
            await becomes(partial(runtime.runs.attempts, handle.id))
        await until(lambda: latch.waiting >= SLOTS)
        assert latch.waiting == SLOTS
        async with make_runtime(work, queues={"work": SLOTS}):
            async with asyncio.timeout(60):
                while latch.waiting < SLOTS * 2:
                    await asyncio.sleep(0.01)
            latch.opened.set()
            await asyncio.gather(*(handle.result(timeout=60) for handle in handles))
        for handle in handles:
            attempts = await runtime.runs.attempts(handle.id)
            outcomes = [attempt.outcome for attempt in attempts]
            assert outcomes in (["succeeded"], ["interrupted", "succeeded"])
            assert (await handle.run()).failures == 0
    assert set(latch.starts.values()) == {1}


@pytest.mark.slow
async def test_closing_releases_prefetched_runs(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, queues={"work": SLOTS}, grace=0.1) as runtime:
        await _warm_up(runtime)
        handles = await _dispatch_slow(runtime, SLOTS * 2)
        await _until_running(runtime, SLOTS * 2)
    assert sum(latch.starts.values()) == SLOTS
    async with make_runtime(work).client() as client:
        states = [(await client.runs.get(handle.id)).state for handle in handles]
    assert states == ["queued"] * (SLOTS * 2)
