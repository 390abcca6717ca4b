"""The unblocking of dependents, checked separately for a direct call and for the sweep."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace

import pytest
from sqlalchemy import Connection, Table, select

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import NextAttempt
from actorjobs._model.durable import Entry, RunKey, Wait
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import RESULT_REJECTED, Suspension
from actorjobs._model.run import BatchState, Outcome, RunState, new_id
from actorjobs._store.durable.inbox import Message
from actorjobs._store.records import UnblockResult
from actorjobs._store.reports import Dependency
from actorjobs._store.schema.bulk import update_runs
from actorjobs._store.schema.tables import batches
from actorjobs._store.store import Store
from actorjobs._store.transitions import unblock as unblocking
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.features.dependencies import after, unblock
from tests.store.conformance.support import (
    JOB,
    QUEUE,
    build_settlement,
    cancel_run,
    claim_new_run,
    create_run_in,
    end,
    envelope,
    expire,
    insert_runs,
    settle,
)
from tests.store.databases import Stores
from tests.store.support import (
    build_cipher,
    build_encrypting_cipher,
    define,
    fetch,
    read_last_event,
    read_row,
    write_row,
)

Advance = Callable[..., Awaitable[UnblockResult]]


async def sweep(store: Store, *_ended: str) -> UnblockResult:
    return await store.dependencies.sweep()


both_paths = pytest.mark.parametrize("advance", [unblock, sweep])


def list_due(result: UnblockResult) -> list[str]:
    return sorted(attempt.run_id for attempt in result.due)


@both_paths
async def test_unblocked_run_is_due_now_and_loses_its_dependencies(
    store: Store, clock: VirtualClock, advance: Advance
) -> None:
    finished = await claim_new_run(store)
    running = await claim_new_run(store)
    ready, waiting = await insert_runs(store, after(finished.run_id), after(finished.run_id, running.run_id))
    before = await read_row(store, ready)
    await end(store, finished)
    await clock.advance(5)
    result = await advance(store, finished.run_id)
    assert (result.due, result.has_more) == ((NextAttempt(QUEUE, JOB, ready, 1),), False)
    row = await read_row(store, ready)
    assert (row.available_at, row.seq) == (clock.now(), before.seq + 1)
    assert {link.run_id for link in await store.graph.list_for_runs([ready, waiting])} == {waiting}


@both_paths
async def test_expired_dependency_cancels_its_dependents(store: Store, clock: VirtualClock, advance: Advance) -> None:
    [expired] = await insert_runs(store, envelope(expires_in=0))
    [dependent] = await insert_runs(store, after(expired))
    await expire(store)
    [summary] = (await advance(store, expired)).canceled
    assert (summary.run_id, summary.state) == (dependent, RunState.CANCELED)
    reason = f"it waited for {expired}, which expired"
    row = await read_row(store, dependent)
    assert (row.state, row.finished_at, row.reason, row.canceled_with) == ("canceled", clock.now(), reason, expired)
    assert await read_last_event(store, dependent) == ("canceled", RunState.CANCELED, {"reason": reason})


async def test_canceled_dependency_cancels_a_dependent_that_also_waits_for_another_run(store: Store) -> None:
    canceled, waiting = await insert_runs(store, envelope(), envelope())
    [dependent] = await insert_runs(store, after(canceled, waiting))
    await cancel_run(store, canceled)
    assert [summary.run_id for summary in (await unblock(store, canceled)).canceled] == [dependent]


async def test_only_blocked_runs_of_the_namespace_are_unblocked(store: Store, foreign: Store) -> None:
    dependency = await claim_new_run(store)
    canceled, blocked = await insert_runs(store, after(dependency.run_id), after(dependency.run_id))
    await cancel_run(store, canceled)
    await end(store, dependency)
    assert await store.graph.list_dependents(dependency.run_id) == [blocked]
    assert await unblock(foreign, dependency.run_id) == UnblockResult()
    assert list_due(await unblock(store, dependency.run_id)) == [blocked]


@both_paths
async def test_full_page_of_dependents_asks_for_another_call(
    store: Store, advance: Advance, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unblocking, "BATCH_SIZE", 2)
    dependency = await claim_new_run(store)
    dependents = await insert_runs(store, after(dependency.run_id), after(dependency.run_id))
    await end(store, dependency)
    result = await advance(store, dependency.run_id)
    assert (list_due(result), result.has_more) == (dependents, True)


async def test_runs_that_cannot_advance_do_not_fill_the_page_of_a_sweep(
    store: Store, foreign: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unblocking, "BATCH_SIZE", 2)
    dead = await create_run_in(store, RunState.DEAD_LETTERED)
    await insert_runs(store, after(dead.id), after(await store.batches.open(new_id(), "import")))
    dependents: list[str] = []
    for client in (foreign, store):
        dependency = await claim_new_run(client)
        dependents += await insert_runs(client, after(dependency.run_id))
        await end(client, dependency)
    result = await sweep(store)
    assert (list_due(result), result.has_more) == (dependents[1:], False)


async def test_dependents_are_found_beyond_the_first_rows_of_the_table(store: Store) -> None:
    [waiting] = await insert_runs(store, envelope())
    await insert_runs(store, *(after(waiting) for _ in range(unblocking.SMALL_TABLE_ROWS)))
    dependency = await claim_new_run(store)
    dependents = await insert_runs(store, after(dependency.run_id))
    await end(store, dependency)
    assert list_due(await unblock(store, dependency.run_id)) == dependents


@both_paths
async def test_run_that_awaits_a_result_is_resumed(store: Store, advance: Advance) -> None:
    child = await claim_new_run(store)
    parent = await claim_new_run(store)
    wait = Wait(Entry("wait", "wait"), (), (child.run_id,), is_new=True, is_due=False, is_cancelable=True)
    await store.journal.wait([(parent.fence, wait)])
    await end(store, parent, Outcome.SUSPENDED, delay=3600, suspension=Suspension(awaits=("wait",)))
    await end(store, child)
    assert await advance(store, child.run_id) == UnblockResult(due=(NextAttempt(parent.queue, JOB, parent.run_id, 2),))


async def test_sweep_delivers_a_message_that_raced_with_the_dispatch_of_its_recipient(store: Store) -> None:
    recipient = await claim_new_run(store)
    wait = Wait(Entry("wait", "wait"), ("approval",), (), is_new=True, is_due=False, is_cancelable=True)
    await store.journal.wait([(recipient.fence, wait)])
    await end(store, recipient, Outcome.SUSPENDED, delay=3600, suspension=Suspension(awaits=("wait",)))
    message = Message(
        id=new_id(), recipient=RunKey(job=JOB, key="k"), name="approval", value=Encoded("1"), expires_in=60
    )
    await store.inbox.send([message])
    await write_row(store, recipient.run_id, idempotency_key="k")
    result = await sweep(store)
    assert (list_due(result), result.has_more) == ([recipient.run_id], True)


# Batches


@both_paths
async def test_dependent_of_a_batch_starts_when_the_batch_has_succeeded(store: Store, advance: Advance) -> None:
    outer = await store.batches.open(new_id(), "outer")
    batch = await store.batches.open(new_id(), "import", parent=outer)
    dependents = await insert_runs(store, after(batch))
    assert await advance(store, batch) == UnblockResult()
    await store.batches.seal(batch)
    result = await store.dependencies.unblock((), [batch, "corrupt"])
    assert (result.ended, result.batches) == ([batch], [outer])
    assert list_due(await advance(store, batch)) == dependents


async def test_batch_reports_its_callbacks_before_it_ends(store: Store) -> None:
    batch = await store.batches.open(new_id(), "import")
    await store.batches.set_callbacks(batch, {"then": [envelope(batch=f"then:{batch}", queue="then")]})
    await store.batches.seal(batch)
    result = await store.dependencies.unblock((), [batch])
    assert ([callback.queue for callback in result.callbacks], result.ended) == (["then"], [])


async def test_resumed_batch_is_open_only_if_it_was_not_sealed(store: Store, foreign: Store) -> None:
    unsealed, sealed, other = [await store.batches.open(new_id(), "import") for _ in range(3)]
    await insert_runs(store, envelope(batch=sealed))
    await store.batches.seal(sealed)
    for batch in (unsealed, sealed, other):
        await store.batches.cancel(batch)
    await store.dependencies.sweep()
    before = await store.batches.get(other)
    await foreign.dependencies.resume(other)
    for batch in (unsealed, sealed):
        await store.dependencies.resume(batch)
    resumed = [await store.batches.get(batch) for batch in (unsealed, sealed)]
    assert [(info.state, info.ended_at) for info in resumed] == [(BatchState.OPEN, None), (BatchState.RUNNING, None)]
    assert await fetch(store, select(batches.c.id).where(batches.c.canceled_at.is_not(None))) == [(other,)]
    assert await store.batches.get(other) == before


# Results as input


async def test_merged_payload_is_encrypted_and_waits_for_a_process_with_the_key(
    stores: Stores, store: Store, every_url: str
) -> None:
    keyed = await stores.open(every_url, cipher=build_encrypting_cipher())
    dependency = await claim_new_run(keyed)
    [link] = await insert_runs(store, after(dependency.run_id, input_fields=("url",)))
    [unique] = await insert_runs(keyed, after(dependency.run_id, unique=Unique().to_json()))
    await end(keyed, dependency, result='{"url":"secret"}')
    assert await unblock(store, dependency.run_id) == UnblockResult()
    assert list_due(await unblock(keyed, dependency.run_id)) == [link, unique]
    row = await read_row(keyed, link)
    assert "secret" not in row.payload
    assert row.input_from == dependency.run_id
    assert (await keyed.runs.get(link)).payload == {"n": 1, "url": "secret"}


async def test_rejected_result_dead_letters_only_the_runs_that_take_it(store: Store) -> None:
    dependency = await claim_new_run(store)
    link = after(dependency.run_id, input_fields=("url",))
    others = [after(dependency.run_id), after(dependency.run_id, unique=Unique().to_json())]
    await insert_runs(store, link, *others)
    success = build_settlement(dependency)
    await settle(store, replace(success, decision=replace(success.decision, reason=RESULT_REJECTED)))
    result = await unblock(store, dependency.run_id)
    assert [(summary.run_id, summary.state) for summary in result.failed] == [(link.id, RunState.DEAD_LETTERED)]
    assert list_due(result) == [other.id for other in others]


async def test_result_of_another_version_is_not_merged(store: Store) -> None:
    dependency = await claim_new_run(store)
    [link] = await insert_runs(store, after(dependency.run_id, input_fields=("url",)))
    await end(store, dependency, result='{"url":"x"}')
    await write_row(store, dependency.run_id, result_version=2)
    assert [summary.run_id for summary in (await unblock(store, dependency.run_id)).failed] == [link]
    assert "version 2" in ((await store.runs.get(link)).reason or "")


async def test_corrupt_payload_or_rule_cancels_only_its_own_run(store: Store) -> None:
    dependency = await claim_new_run(store)
    corrupt, intact = await insert_runs(store, *(after(dependency.run_id, input_fields=("url",)) for _ in range(2)))
    [unique] = await insert_runs(store, after(dependency.run_id, unique=Unique().to_json()))
    await write_row(store, corrupt, payload="{")
    await write_row(store, unique, uniqueness_config="{")
    await end(store, dependency, result='{"url":"x"}')
    result = await unblock(store, dependency.run_id)
    assert (sorted(summary.run_id for summary in result.canceled), list_due(result)) == ([corrupt, unique], [intact])
    assert (await read_row(store, corrupt)).reason == unblocking.CORRUPT_INPUT_REASON


async def test_merged_payload_must_fit_the_size_limit_in_bytes(stores: Stores, every_url: str) -> None:
    store = await stores.open(every_url, cipher=build_cipher(define(max_size=2048)))
    dependency = await claim_new_run(store)
    fitting, large = await insert_runs(
        store, *(after(dependency.run_id, input_fields=("s",), payload={"n": n}) for n in (1, 10))
    )
    text = "é" * ((2048 - len('{"n":1,"s":""}')) // 2)
    await end(store, dependency, result=f'{{"s":"{text}"}}')
    result = await unblock(store, dependency.run_id)
    assert (list_due(result), [summary.run_id for summary in result.failed]) == ([fitting], [large])


async def test_dependency_that_is_replayed_just_before_its_lock_cancels_nothing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, replay = await insert_runs(store, envelope(), envelope())
    [dependent] = await insert_runs(store, after(original))
    await write_row(store, original, state=RunState.CANCELED.value)
    lock = unblocking._lock

    def replay_and_lock(connection: Connection, table: Table, ids: Collection[str]) -> set[str]:
        if original in ids:  # This replay began before the dependent was committed, so it has not redirected it.
            update_runs(connection, {original: {"replayed_as": replay}})
        return lock(connection, table, ids)

    monkeypatch.setattr(unblocking, "_lock", replay_and_lock)
    assert not (await sweep(store)).canceled
    [dependency] = await store.graph.list_for_runs([dependent])
    assert dependency.depends_on_id == replay


# Queries


async def test_only_blocked_dependents_of_dead_letters_are_counted(store: Store, foreign: Store) -> None:
    dead = await create_run_in(store, RunState.DEAD_LETTERED)
    [waiting] = await insert_runs(store, envelope())
    canceled, direct, _, _ = await insert_runs(store, after(dead.id), after(dead.id), after(dead.id), after(waiting))
    await insert_runs(store, after(direct))
    await cancel_run(store, canceled)
    [blockage] = await store.graph.list_blockages(10, 10)
    assert (blockage.job, blockage.example, blockage.blocked, blockage.is_exact) == (JOB, dead.id, 3, True)
    [blockage] = await store.graph.list_blockages(10, 2)
    assert (blockage.blocked, blockage.is_exact) == (2, False)
    assert await foreign.graph.list_blockages(10, 10) == []


async def test_dependency_on_a_batch_is_listed_with_its_name_and_state(store: Store) -> None:
    batch = await store.batches.open(new_id(), "import")
    listed, _ = await insert_runs(store, after(batch), after(batch))
    expected = Dependency(run_id=listed, depends_on_id=batch, is_batch=True, name="import", state="open")
    assert await store.graph.list_for_runs([listed]) == [expected]


async def test_current_run_of_a_failed_run_is_its_replay(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED)
    [replay] = await insert_runs(store, await store.runs.envelope(failed.id))
    assert await store.graph.find_current(failed.id) == replay
