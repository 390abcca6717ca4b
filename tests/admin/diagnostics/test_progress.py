"""Tests for the `doctor` checks of work that makes no progress."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actorjobs._admin.diagnostics.doctor import diagnose
from actorjobs._model.claims import Claim
from actorjobs._model.durable import Entry, StepKind, StepState
from actorjobs._model.run import new_id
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


async def check_late_runs(store: Store) -> tuple[str, bool]:
    """Return the level of the finding about late runs, and whether it suspects a stuck run."""
    await store.workers.heartbeat("w1")
    [finding] = [finding for finding in await diagnose(store, {}, {}) if "have been due" in finding.message]
    return finding.level, "may be stuck" in finding.advice


async def report(store: Store, claim: Claim, activity: str) -> None:
    if activity == "progress":
        assert await save_update(store, claim.fence, "progress", '{"fraction":0.5}')
    else:
        step = Entry(name="charge", kind=StepKind.STEP, state=StepState.DONE, seq=1)
        assert await store.journal.save([(claim.fence, step)]) == [True]


@pytest.mark.slow_variants
@pytest.mark.parametrize("activity", ["progress", "step"])
async def test_warns_an_hour_after_the_last_progress(store: Store, clock: VirtualClock, activity: str) -> None:
    [run_id] = await insert_runs(store, envelope())
    [claim] = await take(store, "w1")
    await clock.advance(seconds=3599)
    assert await find_mentions(store, run_id) == []
    await clock.advance(seconds=2)
    assert await find_mentions(store, run_id) == [("progress", "warning")]

    await report(store, claim, activity)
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


@pytest.mark.slow_variants
@pytest.mark.parametrize("activity", ["progress", "step"])
async def test_late_runs_are_a_warning_while_a_full_queue_makes_progress(
    store: Store, clock: VirtualClock, activity: str
) -> None:
    await store.workers.update_metadata("w1", replace(METADATA, queues={QUEUE: 2}))
    await insert_runs(store, envelope(), envelope(), envelope())
    _, claim = await take(store, "w1", limit=2)
    await clock.advance(seconds=601)
    assert await check_late_runs(store) == ("error", True)

    await report(store, claim, activity)
    await clock.advance(seconds=599)
    assert await check_late_runs(store) == ("warning", False)
    await clock.advance(seconds=2)
    assert await check_late_runs(store) == ("error", True)


async def test_late_runs_beside_a_free_slot_are_an_error_despite_progress(store: Store, clock: VirtualClock) -> None:
    await store.workers.update_metadata("w1", replace(METADATA, queues={QUEUE: 2}))
    await insert_runs(store, envelope(), envelope())
    [claim] = await take(store, "w1", limit=1)
    await clock.advance(seconds=601)
    assert await check_late_runs(store) == ("error", False)
    await report(store, claim, "progress")
    assert await check_late_runs(store) == ("error", False)


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["seal", "cancel"])
async def test_each_command_in_the_advice_ends_the_warning_of_an_abandoned_batch(
    store: Store, clock: VirtualClock, command: str
) -> None:
    batch_id = await store.batches.open(new_id(), "import")
    await clock.advance(seconds=86401)
    [finding] = [finding for finding in await diagnose(store, {}, {}) if finding.check == "batches"]
    assert f"`actorjobs batches {command} {batch_id}`" in finding.advice
    await getattr(store.batches, command)(batch_id)
    assert await find_mentions(store, batch_id) == []
