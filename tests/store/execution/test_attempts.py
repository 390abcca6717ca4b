"""Claims, settlements, and the reads of running attempts, beyond the conformance suite."""

from __future__ import annotations

from dataclasses import replace

import pytest
from sqlalchemy import select

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import ClaimRequest, ClaimResult, Fence, release_claim
from actorjobs._model.durable import Entry, Wait
from actorjobs._model.encoded import Encoded, EncodedPayload
from actorjobs._model.lifecycle import Suspension
from actorjobs._model.poison import POISON_CANDIDATE_THRESHOLD
from actorjobs._model.run import ErrorInfo, Outcome, RunState
from actorjobs._store.schema.tables import attempts, steps
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.claim import ids
from tests.store.conformance.support import (
    JOB,
    OWNER,
    QUEUE,
    build_settlement,
    cancel_run,
    claim_new_run,
    end,
    envelope,
    insert_runs,
    later,
    run_id,
    save_update,
    settle,
    take,
)
from tests.store.databases import Stores, write_limit
from tests.store.support import build_cipher, build_encrypting_cipher, define, fetch, read_row, record_step, write_row


async def claim_once(store: Store, queue: str = QUEUE) -> ClaimResult:
    [result] = await store.attempts.claim_due([ClaimRequest(queue=queue, jobs={JOB: 1}, limit=10)], OWNER)
    return result


# Claims


async def test_each_job_is_claimed_up_to_its_own_version(store: Store) -> None:
    _, supported = await insert_runs(store, envelope(version=3), envelope(job="suite:other", version=3))
    assert ids(await take(store, jobs={"suite:other": 3, JOB: 2})) == [supported]


async def test_new_attempt_does_not_inherit_the_start_time(store: Store, clock: VirtualClock) -> None:
    first = await claim_new_run(store, queue=QUEUE)
    await end(store, first, Outcome.FAILED)
    await clock.advance(5)
    await take(store)
    assert (await store.runs.get(first.run_id)).attempted_at == clock.now()


async def test_next_due_covers_every_priority(store: Store) -> None:
    await insert_runs(store, *(envelope(queue=f"q{n}", priority=n, delay=n + 1) for n in range(10)))
    assert [(await claim_once(store, f"q{n}")).next_due for n in range(10)] == list(range(1, 11))


async def test_next_due_ignores_foreign_finished_and_partitioned_runs(store: Store, foreign: Store) -> None:
    await insert_runs(foreign, envelope(delay=1))
    canceled, limited, _ = await insert_runs(store, envelope(delay=2), envelope(delay=3), envelope(delay=4))
    await cancel_run(store, canceled)
    await write_limit(store, limited, "limited")
    assert (await claim_once(store)).next_due == 4


async def test_poison_candidate_is_reported_only_to_its_queue_once_it_is_due(
    store: Store, foreign: Store, clock: VirtualClock
) -> None:
    candidate, lost_once = await insert_runs(store, envelope(delay=5), envelope(job="suite:unknown"))
    await write_row(store, candidate, lost_attempts=POISON_CANDIDATE_THRESHOLD)
    await write_row(store, lost_once, lost_attempts=POISON_CANDIDATE_THRESHOLD - 1)
    assert not (await claim_once(store)).has_poison_candidates
    await clock.advance(5)
    results = [await claim_once(store), await claim_once(store, "other"), await claim_once(foreign)]
    assert [result.has_poison_candidates for result in results] == [True, False, False]


async def test_claims_and_progress_are_encrypted_only_at_rest(stores: Stores, every_url: str) -> None:
    store = await stores.open(every_url, cipher=build_encrypting_cipher())
    claim = await claim_new_run(store, queue=QUEUE, payload="secret")
    await save_update(store, claim.fence, "checkpoint", '"secret"')
    await end(store, claim, Outcome.FAILED)
    assert "secret" not in str(await read_row(store, claim.run_id))
    [again] = await take(store)
    assert (again.payload.text, again.checkpoint) == ('"secret"', '"secret"')


# Settlements


async def test_settlement_stores_the_details_of_a_failed_attempt(store: Store) -> None:
    claim = await claim_new_run(store, max_attempts=3)
    await write_limit(store, claim.run_id, "limited")
    error = ErrorInfo(name="ValueError", message="Invalid.")
    await end(store, replace(claim, max_attempts=7), Outcome.FAILED, timeout=2.5, error=error, log="[]", actor="a[1]")
    row = await read_row(store, claim.run_id)
    assert (row.max_attempts, row.attempt_timeout, row.partition_key, row.seq) == (7, 2.5, "", claim.seq + 1)
    assert row.error_group is not None
    assert row.actor is None  # Only a first success is recorded in the run's row.
    query = select(attempts.c.next_state, attempts.c.log, attempts.c.actor)
    assert await fetch(store, query) == [("retrying", "[]", "a[1]")]


async def test_success_stores_the_version_of_the_code_that_returned_the_result(stores: Stores, every_url: str) -> None:
    store = await stores.open(every_url, cipher=build_cipher(define(version=2, upcast=lambda payload, _: payload)))
    direct = await claim_new_run(store)
    in_transaction = await claim_new_run(store)
    await end(store, direct, result="1")
    async with store.engine.begin() as connection:
        assert await store.attempts.settle_in([build_settlement(in_transaction, result="1")], connection) == [
            RunState.SUCCEEDED
        ]
    for claim in (direct, in_transaction):
        row = await read_row(store, claim.run_id)
        assert (row.result_version, row.seq) == (2, claim.seq)


async def test_settlement_in_a_transaction_is_fenced_and_follows_its_rollback(store: Store) -> None:
    claim = await claim_new_run(store)
    async with store.engine.connect() as connection:
        assert await store.attempts.settle_in([build_settlement(replace(claim, attempt=2))], connection) == [None]
        assert await store.attempts.settle_in([build_settlement(claim)], connection) == [RunState.SUCCEEDED]
        await connection.rollback()
    assert (await store.runs.get(claim.run_id)).state is RunState.RUNNING


async def test_expiry_ends_only_when_the_handler_has_started(store: Store, clock: VirtualClock) -> None:
    started = await claim_new_run(store, expires_in=60)
    released = await claim_new_run(store, expires_in=60)
    await settle(store, build_settlement(started, Outcome.FAILED), release_claim(released))
    runs = await store.runs.get_each([started.run_id, released.run_id])
    assert [run.expires_at for run in runs] == [None, later(clock.now(), 60)]


async def test_cancel_requests_apply_to_every_owner_in_a_group(store: Store) -> None:
    claims = [await claim_new_run(store, owner) for owner in ("worker-1", "worker-2")]
    await store.cancellations.cancel_many(ids(claims), None, None)
    assert await settle(store, *(build_settlement(claim, Outcome.LOST) for claim in claims)) == [RunState.CANCELED] * 2


@pytest.mark.parametrize(
    ("force", "permanent", "state", "reason"),
    [
        (False, False, RunState.RETRYING, "user left"),
        (False, True, RunState.DEAD_LETTERED, "permanent"),
        (True, False, RunState.CANCELED, "user left"),
    ],
)
async def test_run_with_a_journal_outlives_a_cancel_request_unless_it_is_forced(
    store: Store, force: bool, permanent: bool, state: RunState, reason: str
) -> None:
    claim = await claim_new_run(store)
    await record_step(store, claim)
    await cancel_run(store, claim.run_id, "user left", force=force)
    run = await end(store, claim, Outcome.FAILED, permanent=permanent)
    assert (run.state, run.reason) == (state, reason)


async def test_repeated_settlement_is_recognized_only_for_its_own_worker_and_attempt(store: Store) -> None:
    failed = await claim_new_run(store)
    succeeded = await claim_new_run(store)
    await settle(store, build_settlement(failed, Outcome.FAILED), build_settlement(succeeded))
    for other in ({"owner": "worker-2"}, {"attempt": 2}):
        repeats = [
            build_settlement(replace(failed, **other), Outcome.FAILED),
            build_settlement(replace(succeeded, **other)),
        ]
        assert await settle(store, *repeats) == [None, None]


async def test_later_success_does_not_confirm_a_success_of_the_first_attempt(store: Store) -> None:
    first = await claim_new_run(store, queue=QUEUE)
    await end(store, first, Outcome.LOST)
    [second] = await take(store)
    await end(store, second)
    assert await settle(store, build_settlement(first)) == [None]


@pytest.mark.parametrize("skip_locked", [False, True])
async def test_settlement_reports_the_runs_that_a_hook_has_queued(store: Store, skip_locked: bool) -> None:
    child, parent, other = [await claim_new_run(store) for _ in range(3)]
    wait = Wait(Entry("wait", "wait"), (), (child.run_id,), is_new=True, is_due=False, is_cancelable=True)
    await store.journal.wait([(parent.fence, wait)])
    await end(store, child)
    await store.dependencies.unblock([child.run_id], ())
    group = [
        build_settlement(parent, Outcome.SUSPENDED, delay=3600, suspension=Suspension(awaits=("wait",))),
        build_settlement(other),
        build_settlement(replace(child, attempt=2)),
    ]
    assert await store.attempts.settle(group, skip_locked=skip_locked) == [RunState.QUEUED, RunState.SUCCEEDED, None]


async def test_quarantine_is_fenced_and_frees_the_unique_key(store: Store, clock: VirtualClock) -> None:
    claim = await claim_new_run(store, unique=Unique().to_json())
    for other in ({"attempt": 2}, {"owner": "worker-2"}):
        assert await store.attempts.quarantine(replace(claim.fence, **other), "stale") is None
    assert await store.attempts.quarantine(claim.fence, "no room") is RunState.DEAD_LETTERED
    assert await store.attempts.quarantine(claim.fence, "again") is None
    run = await store.runs.get(claim.run_id)
    assert (run.reason, run.failed_at, run.unique_digest) == ("corrupt: no room", clock.now(), None)


# Running attempts


async def test_later_progress_update_wins_and_keeps_the_other_column(store: Store) -> None:
    claim = await claim_new_run(store)
    columns = ("checkpoint", "progress", "checkpoint")
    await store.attempts.save_progress_updates([(claim.fence, name, f'{{"n":{n}}}') for n, name in enumerate(columns)])
    run = await store.runs.get(claim.run_id)
    assert (run.progress, run.checkpoint) == ({"n": 1}, {"n": 2})


async def test_forgiven_losses_accumulate(store: Store) -> None:
    claim = replace(await claim_new_run(store, tenant="acme"), lost_attempts=3, forgiven_losses=4)
    await store.attempts.set_losses(claim, 1)
    [stored] = await store.attempts.running(OWNER)
    assert stored == replace(claim, lost_attempts=1, forgiven_losses=6, payload=EncodedPayload("null"))


async def test_worker_owns_only_its_running_runs(store: Store) -> None:
    await end(store, await claim_new_run(store, queue=QUEUE), Outcome.FAILED)
    [running] = await take(store)
    finished = await claim_new_run(store)
    await end(store, finished)
    stolen = await claim_new_run(store, "worker-2")
    assert await store.attempts.list_owned(OWNER) == {running.run_id: 2}
    claimed = {running.run_id: 2, finished.run_id: 1, stolen.run_id: 1, run_id(): 1}
    assert await store.attempts.find_owned(OWNER, claimed) == {running.run_id}


async def test_states_are_never_older_than_the_latest_claim(store: Store) -> None:
    running, finished, rolled_back = [await claim_new_run(store) for _ in range(3)]
    await end(store, finished)
    missing = Fence(run_id=run_id(), attempt=1, owner=OWNER)
    fences = [finished.fence, missing, running.fence, replace(rolled_back.fence, attempt=2), rolled_back.fence]
    assert await store.attempts.states(fences) == [RunState.SUCCEEDED, None, RunState.RUNNING, None, None]


async def test_lost_runs_are_ordered_by_their_claims_within_one_namespace(
    store: Store, foreign: Store, clock: VirtualClock
) -> None:
    await claim_new_run(foreign, "gone")
    await insert_runs(store, envelope())
    first = await claim_new_run(store, "gone")
    await clock.advance(1)
    [second] = await take(store, "gone")
    assert ids(await store.attempts.lost(10)) == [first.run_id, second.run_id]


async def test_running_run_without_an_owner_becomes_lost(store: Store) -> None:
    corrupt = await claim_new_run(store)
    intact = await claim_new_run(store)
    await write_row(store, corrupt.run_id, claimed_by=None)
    assert ids(await store.attempts.lost(10)) == [intact.run_id]
    assert [claim.owner for claim in await store.attempts.lost(10)] == ["unknown", OWNER]


async def test_step_is_saved_with_its_times_only_by_the_current_attempt(store: Store, clock: VirtualClock) -> None:
    claim = await claim_new_run(store)
    now = clock.now()
    entry = Entry("nap", "sleep", due_at=later(now, 60), started_at=later(now, -1))
    stale = [replace(claim.fence, attempt=2), replace(claim.fence, owner="worker-2")]
    assert not any(await store.journal.save([(fence, entry) for fence in stale]))
    assert all(await store.journal.save([(claim.fence, entry)]))
    await end(store, claim)
    assert not any(await store.journal.save([(claim.fence, entry._replace(name="late"))]))
    query = select(steps.c.name, steps.c.due_at, steps.c.started_at, steps.c.at)
    assert await fetch(store, query) == [("nap", entry.due_at, entry.started_at, now)]


async def test_later_attempt_can_finish_a_pending_step_but_not_change_a_finished_step(store: Store) -> None:
    first = await claim_new_run(store, queue=QUEUE)
    await record_step(store, first, "finished", result="1")
    await record_step(store, first, "pending", state="pending", seq=1)
    await end(store, first, Outcome.LOST)
    [second] = await take(store)
    entries = [
        Entry(name, "step", "done", seq, result=Encoded("2")) for seq, name in enumerate(("finished", "pending"))
    ]
    assert list(await store.journal.save([(second.fence, entry) for entry in entries])) == [False, True]
    assert await fetch(store, select(steps.c.result).order_by(steps.c.seq)) == [("1",), ("2",)]
