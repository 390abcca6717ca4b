"""Tests for the `doctor` check of attempts without progress."""

from __future__ import annotations

import pytest

from actorjobs._admin.diagnostics.doctor import diagnose
from actorjobs._model.durable import Entry, StepKind, StepState
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.admin.diagnostics.test_explain import NOW, worker
from tests.store.conformance.support import JOB, QUEUE, envelope, insert_runs, save_update, take
from tests.store.databases import Stores

METADATA = WorkerMetadata(jobs={JOB: 1}, queues={QUEUE: 1})


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock(NOW)


@pytest.fixture
async def store(stores: Stores, every_url: str, clock: VirtualClock) -> Store:
    store = await stores.open(every_url, clock=clock)
    await store.workers.register(worker())
    await store.workers.update_metadata("w1", METADATA)
    return store


async def find_mentions(store: Store, run_id: str) -> list[tuple[str, str]]:
    """Return the check and level of each finding that names the run."""
    await store.workers.heartbeat("w1")
    findings = await diagnose(store, {}, {})
    assert "check failed" not in str(findings)
    return [(finding.check, finding.level) for finding in findings if run_id in finding.message + finding.advice]


@pytest.mark.parametrize("activity", ["progress", "step"])
async def test_warns_an_hour_after_the_last_progress(store: Store, clock: VirtualClock, activity: str) -> None:
    [run_id] = await insert_runs(store, envelope())
    [claim] = await take(store, "w1")
    await clock.advance(seconds=3599)
    assert await find_mentions(store, run_id) == []
    await clock.advance(seconds=2)
    assert await find_mentions(store, run_id) == [("progress", "warning")]

    if activity == "progress":
        assert await save_update(store, claim.fence, "progress", '{"fraction":0.5}')
    else:
        step = Entry(name="charge", kind=StepKind.STEP, state=StepState.DONE, seq=1)
        assert await store.journal.save([(claim.fence, step)]) == [True]
    await clock.advance(seconds=3599)
    assert await find_mentions(store, run_id) == []
    await clock.advance(seconds=2)
    assert await find_mentions(store, run_id) == [("progress", "warning")]


async def test_run_that_another_check_names_is_reported_once(store: Store, clock: VirtualClock) -> None:
    run_id, waiting_id = await insert_runs(store, envelope(), envelope())
    await take(store, "w1", limit=1)
    await clock.advance(seconds=7200)
    assert await find_mentions(store, run_id) == [(f"queue {QUEUE}", "error")]
    assert await find_mentions(store, waiting_id) == []

    await store.workers.update_metadata("w1", WorkerMetadata(held_runs={run_id: JOB}))
    assert await find_mentions(store, run_id) == [("handlers", "warning")]

    assert await store.workers.declare_dead(await store.workers.list())
    assert await find_mentions(store, run_id) == [("lost runs", "error")]
