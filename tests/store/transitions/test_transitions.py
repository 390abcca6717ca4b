"""Canceling, reopening, and rescheduling runs, beyond the conformance suite."""

from __future__ import annotations

import pytest

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.run import Outcome, RunState
from actorjobs._store.recovery.retries import RetryScope
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import DuplicateRun, RunStateConflict
from tests.store.conformance.features.dependencies import after
from tests.store.conformance.features.uniqueness import PAYLOAD, dispatch_duplicate, unique
from tests.store.conformance.support import (
    cancel_run,
    claim_new_run,
    create_run_in,
    delete_run,
    end,
    envelope,
    insert_runs,
    later,
    reschedule_run,
    retry_run,
)
from tests.store.databases import write_limit
from tests.store.support import end_with_journal, fail_with_compensation, read_last_event, read_row, record_step

UNIQUE = {"payload": PAYLOAD, "unique": Unique().to_json()}


# Cancellation


async def test_each_canceled_run_records_the_event_for_its_state(store: Store, clock: VirtualClock) -> None:
    [waiting] = await insert_runs(store, envelope())
    running = await claim_new_run(store)
    suspended = await end_with_journal(store, Outcome.SNOOZED, delay=3600)
    run_ids = [waiting, running.run_id, suspended.run_id]
    await clock.advance(1)
    results = await store.cancellations.cancel_many(run_ids, "user left", "ann")
    states = [RunState.CANCELED, RunState.RUNNING, RunState.SCHEDULED]
    assert [results[run_id].state for run_id in run_ids] == states
    for run_id, event, state in zip(run_ids, ("canceled", "cancel_requested", "cancel_requested"), states, strict=True):
        assert await read_last_event(store, run_id) == (event, state, {"reason": "user left", "by": "ann"})
    assert (await store.runs.get(suspended.run_id)).available_at == clock.now()


async def test_forced_cancellation_does_not_wait_for_a_compensation(store: Store) -> None:
    suspended = await end_with_journal(store, Outcome.SNOOZED, delay=3600)
    assert (await cancel_run(store, suspended.run_id, force=True)).state is RunState.CANCELED


async def test_cancel_request_can_be_upgraded_to_a_forced_request_once(store: Store, clock: VirtualClock) -> None:
    running = await claim_new_run(store)
    changes: list[bool] = []
    for force in (False, False, True, True, False):
        changes.append(bool(await store.cancellations.cancel_many([running.run_id], None, None, force=force)))
    assert changes == [True, False, True, False, False]
    assert (await read_row(store, running.run_id)).cancel_forced_at == clock.now()


@pytest.mark.parametrize("force", [False, True])
async def test_canceled_dead_letter_with_a_completed_step_is_resumed(store: Store, force: bool) -> None:
    compensated = await fail_with_compensation(store)
    plain = await end_with_journal(store, Outcome.FAILED)
    compensating = await fail_with_compensation(store, "pending")
    run_ids = [compensated.run_id, plain.run_id, compensating.run_id]
    assert (await store.cancellations.cancel_many(run_ids, None, None, force=force)).keys() == set(run_ids)
    for run in await store.runs.get_each(run_ids):
        assert run.state is (RunState.CANCELED if force else RunState.QUEUED)
        assert force or run.cancel_requested_at is not None


# Reopening


async def test_reopened_run_waits_for_its_due_time_unless_it_has_a_journal(store: Store, clock: VirtualClock) -> None:
    suspended = await end_with_journal(store, Outcome.SNOOZED, delay=3600)
    run_ids = [suspended.run_id, *await insert_runs(store, envelope(delay=60), envelope(delay=61))]
    await store.cancellations.cancel_many(run_ids, None, None, force=True)
    await clock.advance(60)
    await store.retries.reopen_many(run_ids, "fixed", "ann")
    states = [RunState.QUEUED, RunState.QUEUED, RunState.SCHEDULED]
    for run_id, state, due_in in zip(run_ids, states, (0, 0, 1), strict=True):
        run = await store.runs.get(run_id)
        assert (run.state, run.available_at) == (state, later(clock.now(), due_in))
        assert await read_last_event(store, run_id) == ("reopened", state, {"reason": "fixed", "by": "ann"})


async def test_superseded_run_is_reopened_only_by_force_once_its_successor_is_deleted(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED)
    [replay] = await insert_runs(store, await store.runs.envelope(failed.id))
    [error] = await store.retries.reopen_many([failed.id], None, None, scope=RetryScope(force=True))
    assert isinstance(error, DuplicateRun)
    assert (error.run_id, (await store.runs.get(failed.id)).state) == (replay, RunState.DEAD_LETTERED)
    await delete_run(store, replay)
    with pytest.raises(RunStateConflict, match="it had a successor"):
        await retry_run(store, failed.id, None, None)
    assert (await retry_run(store, failed.id, None, None, scope=RetryScope(force=True))).state is RunState.QUEUED


async def test_run_that_is_blocked_again_needs_no_unique_key(store: Store) -> None:
    [dependency] = await insert_runs(store, envelope())
    [link] = await insert_runs(store, after(dependency, **UNIQUE))
    await cancel_run(store, link)
    await insert_runs(store, unique())
    assert (await retry_run(store, link, None, None)).is_blocked


async def test_run_resumes_without_its_key_only_to_finish_a_compensation(store: Store) -> None:
    compensating = await fail_with_compensation(store, "pending", **UNIQUE)
    compensated = await fail_with_compensation(store, **UNIQUE)
    interrupted = await claim_new_run(store, **UNIQUE)
    await record_step(store, interrupted, state="pending")
    await end(store, interrupted, Outcome.FAILED, permanent=True)
    await insert_runs(store, unique())
    assert (await retry_run(store, compensating.run_id, None, None)).state is RunState.QUEUED
    for claim in (compensated, interrupted):
        with pytest.raises(DuplicateRun):
            await retry_run(store, claim.run_id, None, None, "charge", scope=RetryScope(force=True))


async def test_reopened_run_takes_the_key_of_its_original_period(store: Store, clock: VirtualClock) -> None:
    rule = Unique(period=3600)
    [old] = await insert_runs(store, unique(rule))
    digest = (await store.runs.get(old)).unique_digest
    await cancel_run(store, old)
    await clock.advance(3600)
    await insert_runs(store, unique(rule))
    assert (await retry_run(store, old, None, None)).unique_digest == digest


# Rescheduling


async def test_rescheduling_moves_the_expiry_and_clears_the_partition(store: Store, clock: VirtualClock) -> None:
    started = await create_run_in(store, RunState.RETRYING, expires_in=60)
    [waiting] = await insert_runs(store, envelope(expires_in=60))
    await write_limit(store, waiting, "limited")
    due = later(clock.now(), 3600)
    await store.reschedules.reschedule_many([waiting, started.id], due, "ann")
    run = await store.runs.get(waiting)
    assert (run.available_at, run.expires_at, run.limits) == (due, later(due, 60), ())
    assert (await store.runs.get(started.id)).expires_at is None
    detail = {"reason": f"due {due.isoformat()}", "by": "ann"}
    assert await read_last_event(store, waiting) == ("rescheduled", run.state, detail)


async def test_blocked_run_must_acquire_its_unique_key_to_be_rescheduled(store: Store, clock: VirtualClock) -> None:
    [dependency] = await insert_runs(store, envelope())
    first, second = await insert_runs(store, after(dependency, **UNIQUE), after(dependency, **UNIQUE))
    await reschedule_run(store, first, clock.now(), None, force=True)
    assert await dispatch_duplicate(store, unique()) == first
    with pytest.raises(DuplicateRun):
        await reschedule_run(store, second, clock.now(), None, force=True)


async def test_run_that_lost_its_key_is_not_rescheduled_next_to_the_new_holder(
    store: Store, clock: VirtualClock
) -> None:
    [expired] = await insert_runs(store, unique(expires_in=60))
    await clock.advance(60)
    await insert_runs(store, unique())
    before = await store.runs.get(expired)
    [error] = await store.reschedules.reschedule_many([expired], None, None)
    assert isinstance(error, DuplicateRun)
    assert await store.runs.get(expired) == before


async def test_run_that_is_being_canceled_is_rescheduled_without_its_key(store: Store) -> None:
    suspended = await end_with_journal(store, Outcome.SNOOZED, delay=3600, **UNIQUE)
    await cancel_run(store, suspended.run_id)
    await store.reschedules.reschedule_many([suspended.run_id], None, None)
    await insert_runs(store, unique())
