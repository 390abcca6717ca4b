"""A worker starts no run that another worker may have taken over."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.claims import ClaimRequest, ClaimResult, release_claim
from tests.conftest import MakeRuntime
from tests.store.conformance.support import take, worker
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until
from tests.worker.liveness.test_lease_loss import ManualClock

started: list[str] = []


@aj.job("test:note")
async def note(name: str) -> None:
    started.append(name)


@pytest.fixture(autouse=True)
def clear_started() -> None:
    started.clear()


async def fail_heartbeats(runtime: aj.Runtime, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every later heartbeat fail, while the rest of the store keeps working."""

    async def fail(*_args: Any, **_kwargs: Any) -> None:
        raise aj.StoreUnavailable("The heartbeat timed out.")

    await runtime.store.workers.register(worker("peer"))  # On SQLite, the only worker's lease does not age.
    monkeypatch.setattr(type(runtime.store.workers), "heartbeat", fail)


async def test_pool_claims_nothing_on_a_stale_lease(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    @aj.job("test:stall")
    async def stall() -> str:
        handle = await note.dispatch("next")
        clock.at += 9  # The lease is too old for claims, but handlers are not canceled yet.
        return handle.id

    clock = ManualClock()
    async with make_runtime(stall, note, queues={"default": 1}, clock=clock, lease=15) as runtime:
        await fail_heartbeats(runtime, monkeypatch)
        next_id = await (await stall.dispatch()).result(TIMEOUT_SECONDS)
    # The slot was free before the result was recorded, and a shutdown waits for a claim in flight.
    async with make_runtime(note).client() as client:
        run = await client.runs.get(next_id)
    assert (run.state, run.attempt, started) == (aj.RunState.QUEUED, 0, [])


async def test_late_claim_does_not_start_a_run_that_was_taken_over(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond_late(requests: Sequence[ClaimRequest], owner: str) -> Sequence[ClaimResult]:
        results = await claim_due(requests, owner)
        if claims := results[0].claims:
            monkeypatch.setattr(store.attempts, "claim_due", claim_due)
            await store.attempts.settle([release_claim(claim) for claim in claims])
            await take(store, "peer", queue="default", jobs={"test:note": 1})
            clock.at += 6  # Longer than a heartbeat interval.
            taken_over.set()
        return results

    clock = ManualClock()
    taken_over = asyncio.Event()
    async with make_runtime(note, queues={"default": 1}, clock=clock, lease=15) as runtime:
        store = runtime.store
        claim_due = store.attempts.claim_due
        monkeypatch.setattr(store.attempts, "claim_due", respond_late)
        await store.workers.register(worker("peer"))
        await note.dispatch("taken over")
        await until(taken_over.is_set)
        await (await note.dispatch("next")).result(TIMEOUT_SECONDS)
    assert started == ["next"]


async def test_lease_loss_releases_prefetched_runs(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    @aj.job("test:block", on_lease_loss="continue")  # A free actor would release the prefetched run itself.
    async def block() -> None:
        started.append("block")
        await may_finish.wait()

    async def is_settled() -> bool:
        return (await prefetched.run()).state is not aj.RunState.RUNNING

    # Prefetch from the first run on, and never release a run merely because it has waited.
    monkeypatch.setattr("actorjobs._engine.fetcher.INITIAL_AVERAGE_SECONDS", 0.0)
    monkeypatch.setattr("actorjobs._engine.crew.PREFETCH_SECONDS", 3600.0)
    clock = ManualClock()
    may_finish = asyncio.Event()
    async with make_runtime(block, note, queues={"default": 1}, clock=clock, lease=3) as runtime:
        await fail_heartbeats(runtime, monkeypatch)
        await block.dispatch()
        await until(lambda: started)
        prefetched = await note.dispatch("prefetched")
        await until(lambda: runtime.statistics()["default"].mailbox)
        clock.at += 2  # The worker gives up its runs after two thirds of the lease.
        await becomes(is_settled)
        assert ((await prefetched.run()).state, started) == (aj.RunState.QUEUED, ["block"])
        may_finish.set()
