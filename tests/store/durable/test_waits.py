"""The arrival that completes a wait, and the wake-up of its run."""

from __future__ import annotations

from actorjobs._model.claims import NextAttempt
from actorjobs._model.durable import Entry, WaitResult
from actorjobs._model.encoded import Encoded, get_text
from actorjobs._model.run import Outcome, RunState
from actorjobs._store.durable.wakeups import signal_waits
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.support import JOB, cancel_run, claim_new_run, create_run_in, end, later, run_id
from tests.store.durable.support import (
    HOUR,
    build_message,
    build_wait,
    read_inbox,
    read_states,
    save,
    send,
    suspend,
    wait_for,
    write,
)
from tests.store.support import write_row


async def test_waits_of_one_transaction_each_take_their_oldest_message(store: Store) -> None:
    first, second = await claim_new_run(store), await claim_new_run(store)
    messages = [build_message(first.run_id, name, n) for n, name in enumerate("mxmmm")]
    await store.inbox.send(messages[::-1])  # Messages that are sent at the same time are ordered by ID.
    await send(store, second.run_id, value=5)
    assert (await wait_for(store, first, "earlier", messages=["m"])).result == Encoded("0")
    requests = [(claim.fence, build_wait(name, messages=["m"])) for claim in (first, second) for name in "ab"]
    results = await store.journal.wait(requests)
    assert [get_text(result.entry.result) for result in results if isinstance(result, WaitResult)] == [
        "2",
        "3",
        "5",
        None,
    ]
    assert [item.received_by for item in await store.inbox.list_for_run(first.run_id)] == ["earlier", None, *"ab", None]


async def test_wait_takes_only_what_arrived_by_its_deadline(store: Store, clock: VirtualClock) -> None:
    claim = await claim_new_run(store)
    due = {"messages": ["m"], "due_at": clock.now(), "is_due": True}
    await send(store, claim.run_id, value=1, hidden_fields='["pin"]')
    await clock.advance(1)
    await send(store, claim.run_id, value=2)
    punctual = await wait_for(store, claim, "punctual", is_new=False, hidden_fields='["card"]', **due)
    assert (punctual.source, get_text(punctual.result), punctual.hidden_fields) == ("m", "1", '["card","pin"]')
    late = await wait_for(store, claim, "late", is_new=False, **due)
    assert (late.state, late.source) == ("done", None)
    assert (await wait_for(store, claim, "new", **due)).result == Encoded("2")


async def test_wait_for_a_run_that_is_missing_or_foreign_fails(store: Store, foreign: Store) -> None:
    claim = await claim_new_run(store)
    for missing in (run_id(), (await create_run_in(foreign, RunState.SUCCEEDED)).id):
        entry = await wait_for(store, claim, missing, runs=[missing])
        assert (entry.state, entry.other_run, entry.result) == ("failed", missing, None)
        assert '"state":"deleted"' in str(entry.error)


async def test_canceled_run_takes_a_message_only_after_it_has_seen_the_cancellation(store: Store) -> None:
    claim = await claim_new_run(store)
    await send(store, claim.run_id)
    await cancel_run(store, claim.run_id)
    request = build_wait(messages=["m"], is_due=True)
    assert await store.journal.wait([(claim.fence, request)]) == [WaitResult(request.entry, is_cancel_requested=True)]
    assert (await wait_for(store, claim, messages=["m"], is_new=False, is_cancelable=False)).result == Encoded("1")


async def test_wait_is_registered_only_while_it_is_pending(store: Store) -> None:
    claim, child = await claim_new_run(store), await claim_new_run(store)
    for name in ("received", "canceled", "pending"):
        await wait_for(store, claim, name, messages=["m"], runs=[child.run_id])
    await send(store, claim.run_id, "other")
    assert await store.journal.poll([claim.run_id]) == [[]]
    await store.inbox.send([build_message(claim.run_id), build_message(claim.run_id)])
    await wait_for(store, claim, "received", messages=["m"], is_new=False, seq=1)
    await save(store, claim, Entry("canceled", "wait", "canceled", seq=2))
    assert await store.journal.poll([child.run_id, claim.run_id]) == [[], ["pending"]]
    [records] = await store.journal.list_for_runs([claim.run_id])
    awaited = [(record.awaited_messages, record.awaited_runs) for record in records]
    assert awaited == [(("m",), (child.run_id,)), ((), ()), ((), ())]
    [snapshot] = await store.journal.load([claim.fence])
    assert snapshot.unchanged == {"pending": [child.run_id]}


async def test_rejection_resets_only_its_own_wait_and_frees_the_key(store: Store) -> None:
    claim, other = await claim_new_run(store), await claim_new_run(store)
    for run, name in ((claim, "a"), (claim, "b"), (other, "b")):
        await send(store, run.run_id, key=name)
        await wait_for(store, run, name, messages=["m"], hidden_fields=f'["{name}"]')
    assert await store.journal.reject(claim.fence, Entry("b", "wait"), "Wrong type.")
    _, rejected = await store.inbox.list_for_run(claim.run_id)
    assert (rejected.received_by, rejected.reason, rejected.hidden_fields) == (None, "Wrong type.", ("b",))
    await send(store, claim.run_id, value=2, key="b")
    assert await read_inbox(store, claim.run_id) == [(1, "received"), (1, "rejected"), (2, "pending")]
    assert await read_states(store, claim.run_id) == {"a": "done", "b": "pending"}
    assert await read_inbox(store, other.run_id) == [(1, "received")]
    assert await read_states(store, other.run_id) == {"b": "done"}


async def test_finished_run_wakes_only_its_own_waiters_once(store: Store, foreign: Store, clock: VirtualClock) -> None:
    waiter, patient, child, running = [await claim_new_run(store) for _ in range(4)]
    for claim, awaited in ((waiter, child), (patient, running)):
        await wait_for(store, claim, runs=[awaited.run_id])
        await suspend(store, claim, "wait")
    await end(store, child)
    assert await write(foreign, signal_waits) == ([], set())
    assert await write(store, signal_waits, [running.run_id]) == ([], set())
    assert await write(store, signal_waits) == ([NextAttempt(waiter.queue, JOB, waiter.run_id, 2)], set())
    assert (await store.runs.get(waiter.run_id)).available_at == clock.now()
    assert await store.journal.poll([waiter.run_id, patient.run_id]) == [["wait"], []]


async def test_message_does_not_shorten_the_delay_after_a_lost_attempt(store: Store, clock: VirtualClock) -> None:
    claim = await claim_new_run(store)
    await wait_for(store, claim, messages=["m"])
    await end(store, claim, Outcome.LOST)
    due_at = later(clock.now(), HOUR)
    await write_row(store, claim.run_id, state=RunState.RETRYING.value, available_at=due_at)
    assert (await send(store, claim.run_id)).due is None
    assert (await store.runs.get(claim.run_id)).available_at == due_at
