"""The entries that an attempt writes and resumes from."""

from __future__ import annotations

from dataclasses import replace

from actorjobs._model.durable import Entry, Snapshot, StepKind, StepRecord, StepState
from actorjobs._model.encoded import Encoded, EncodedPayload
from actorjobs._model.run import ErrorInfo, Outcome, RunState
from actorjobs._store.schema.tables import waits
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import LeaseLost
from tests.store.conformance.support import cancel_run, claim_new_run, end, later, take
from tests.store.durable.support import build_wait, read_inbox, read_states, save, send, suspend, wait_for
from tests.store.support import fetch, read_last_event, read_row, write_row

ERROR = '{"name":"OSError","message":"Down."}'


async def test_entry_is_loaded_and_listed_with_all_fields(store: Store, clock: VirtualClock) -> None:
    claim, empty = await claim_new_run(store), await claim_new_run(store)
    now = clock.now()
    common = {"seq": 3, "branch": "1.0/", "failures": 2, "due_at": later(now, 5), "started_at": later(now, -5)}
    entry = Entry(
        "charge", "step", result=Encoded("7"), error=ERROR, checkpoint='{"n":1}', hidden_fields='["pin"]', **common
    )
    await save(store, claim, entry)
    await cancel_run(store, claim.run_id)
    assert await store.journal.load([claim.fence, empty.fence]) == [
        Snapshot([entry], {}, is_cancel_requested=True, changed_at=now, was_interrupted=False),
        Snapshot([], {}, was_interrupted=False),
    ]
    record = StepRecord(name="charge", kind=StepKind.STEP, state=StepState.PENDING, attempt=1, at=now, **common)
    error = ErrorInfo(name="OSError", message="Down.")
    record = replace(record, result=7, error=error, checkpoint={"n": 1}, hidden_fields=("pin",))
    assert await store.journal.list_for_runs([empty.run_id, claim.run_id]) == [[], [record]]
    assert await store.journal.exist([claim.fence, empty.fence]) == [True, False]
    assert await store.journal.changed_since([claim.run_id, empty.run_id], later(now, -1)) == [claim.run_id]
    assert await store.journal.changed_since([claim.run_id], now) == []
    assert await store.journal.changed_since([empty.run_id], later(now, -1)) == []


async def test_run_counts_as_interrupted_until_a_later_attempt_writes(store: Store) -> None:
    claim = await claim_new_run(store)
    outcomes = [Outcome.INTERRUPTED, Outcome.FAILED, Outcome.SNOOZED, Outcome.SUSPENDED, Outcome.TIMED_OUT]
    interrupted = []
    for outcome in outcomes:
        await save(store, claim, Entry(outcome, "step"))
        await end(store, claim, outcome)
        [claim] = await take(store, queue=claim.queue)
        [snapshot] = await store.journal.load([claim.fence])
        interrupted.append(snapshot.was_interrupted)
    assert interrupted == [True, False, False, False, True]


async def test_attempt_without_a_claim_reads_and_writes_nothing(store: Store) -> None:
    claim = await claim_new_run(store)
    entry = Entry("charge", "step")
    await save(store, claim, entry)
    fence = replace(claim.fence, attempt=2)
    for read in (store.journal.load, store.journal.exist):
        assert list(map(type, await read([fence]))) == [LeaseLost]
    assert await store.journal.set_roles([(fence, {"charge": "raised"})]) == [False]
    assert await store.journal.wait([(fence, build_wait(messages=["m"]))]) == [None]
    assert await store.journal.fail_running_steps(fence, ERROR)
    [snapshot] = await store.journal.load([claim.fence])
    assert snapshot.entries == [entry]


async def test_latest_version_in_a_group_is_saved_and_only_its_attempt_reloads_it(store: Store) -> None:
    claim = await claim_new_run(store)
    pending, done = Entry("charge", "step", seq=1), Entry("charge", "step", "done", seq=2, result=Encoded("7"))
    stale = replace(claim.fence, attempt=0)
    assert await store.journal.save([(claim.fence, done), (claim.fence, pending), (stale, done)]) == [True, True, False]
    assert await store.journal.reload([(claim.fence, pending), (stale, pending)]) == [done, pending]


async def test_lost_attempt_fails_only_its_running_steps(store: Store, clock: VirtualClock) -> None:
    claim, other = await claim_new_run(store), await claim_new_run(store)
    await save(store, other, Entry("running", "step"))
    idle = Entry("backoff", "step", due_at=clock.now()), Entry("done", "step", "done"), Entry("wait", "wait")
    await save(store, claim, *idle)
    assert not await store.journal.fail_running_steps(claim.fence, ERROR)
    await save(store, claim, Entry("running", "step", seq=1, failures=2))
    assert await store.journal.fail_running_steps(claim.fence, ERROR)
    [records] = await store.journal.list_for_runs([claim.run_id])
    assert [record.state for record in records] == ["pending", "done", "pending", "failed"]
    assert (records[-1].failures, records[-1].error) == (3, ErrorInfo(name="OSError", message="Down."))
    assert await read_states(store, other.run_id) == {"running": "pending"}
    assert not await store.journal.fail_running_steps(replace(claim.fence, attempt=2), ERROR)


async def test_losses_are_forgiven_only_if_the_attempt_completed_an_operation(store: Store) -> None:
    first, other = await claim_new_run(store), await claim_new_run(store)
    await save(store, first, Entry("earlier", "step", "done"))
    await end(store, first, Outcome.INTERRUPTED)
    [claim] = await take(store, queue=first.queue)
    await write_row(store, claim.run_id, lost_attempts=2, forgiven_losses=3)
    claim = replace(claim, lost_attempts=2, forgiven_losses=3)
    await save(store, other, Entry("other", "step", "done"))
    await save(store, claim, Entry("pending", "step"))
    assert await store.journal.forgive_if_progressed(claim) == claim
    await save(store, claim, Entry("done", "step", "done"))
    stale = replace(first, lost_attempts=1)
    assert await store.journal.forgive_if_progressed(stale) == stale
    assert await store.journal.forgive_if_progressed(claim) == replace(claim, lost_attempts=0, forgiven_losses=5)
    row = await read_row(store, claim.run_id)
    assert (row.lost_attempts, row.forgiven_losses) == (0, 5)


async def test_recorded_cancellation_releases_the_unique_key(store: Store) -> None:
    canceled, other = await claim_new_run(store), await claim_new_run(store)
    for claim, digest in ((canceled, "a"), (other, "b")):
        await write_row(store, claim.run_id, unique_digest=digest * 32)
    await store.journal.save([(canceled.fence, Entry("a", "step", "canceled")), (other.fence, Entry("a", "step"))])
    assert [(await read_row(store, claim.run_id)).unique_digest for claim in (canceled, other)] == [None, "b" * 32]


async def test_new_generation_keeps_only_pending_messages_and_message_keys(store: Store, clock: VirtualClock) -> None:
    claim = await claim_new_run(store, idempotency_key="k")
    await write_row(store, claim.run_id, failures=2)
    for value, key in enumerate([None, "a", None]):
        await send(store, claim.run_id, value=value, key=key)
    for name, message in (("first", "m"), ("second", "m"), ("third", "other")):
        await wait_for(store, claim, name, messages=[message])
    await suspend(store, claim, payload=EncodedPayload('{"n":2}'), version=3)
    row = await read_row(store, claim.run_id)
    assert (row.payload, row.version, row.first_payload, row.first_version) == ('{"n":2}', 3, '{"n":1}', 1)
    assert (row.generation, row.continued_at, row.failures) == (2, clock.now(), 0)
    assert row.work_key == f"{claim.run_id}.2"
    assert await read_last_event(store, claim.run_id) == ("continued", RunState.SCHEDULED, {"generation": "2"})
    assert (await read_states(store, claim.run_id), await fetch(store, waits.select())) == ({}, [])
    await send(store, claim.run_id, key="a")
    assert await read_inbox(store, claim.run_id) == [(2, "pending")]


async def test_first_payload_is_kept_only_for_an_idempotency_key(store: Store) -> None:
    claim = await claim_new_run(store)
    await suspend(store, claim, payload=EncodedPayload('{"n":2}'), version=3)
    row = await read_row(store, claim.run_id)
    assert (row.generation, row.first_payload) == (2, None)
