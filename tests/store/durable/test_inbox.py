"""The run that a message reaches, and the runs that it wakes."""

from __future__ import annotations

from actorjobs._model.claims import NextAttempt
from actorjobs._model.durable import MessageRecord, MessageState, RunKey
from actorjobs._model.encoded import Encoded
from actorjobs._model.run import RunState
from actorjobs._store.durable.inbox import Delivery, move_messages
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import RunNotFound, RunStateConflict
from tests.store.conformance.support import JOB, claim_new_run, create_run_in, run_id
from tests.store.durable.support import build_message, read_inbox, send, suspend, wait_for, write

KEY = RunKey(job=JOB, key="k", tenant="acme")


async def test_only_unfinished_runs_and_dead_letters_receive_messages(store: Store, foreign: Store) -> None:
    states = (RunState.QUEUED, RunState.DEAD_LETTERED, RunState.SUCCEEDED, RunState.CANCELED)
    run_ids = [(await create_run_in(store, state)).id for state in states]
    run_ids += [run_id(), (await claim_new_run(foreign)).run_id]
    results = await store.inbox.send([build_message(recipient) for recipient in run_ids])
    assert results[:2] == [Delivery(run_ids[0]), Delivery(run_ids[1])]
    assert list(map(type, results[2:])) == [RunStateConflict, RunStateConflict, RunNotFound, RunNotFound]


async def test_inbox_has_the_first_message_with_each_key(store: Store, clock: VirtualClock) -> None:
    first, second = (await claim_new_run(store)).run_id, (await claim_new_run(store)).run_id
    message = build_message(first, key="a", sender="ann", hidden_fields='["pin"]')
    await store.inbox.send([message, build_message(first, value=2, key="a"), build_message(second, value=3, key="a")])
    await store.inbox.send([build_message(second, value=n, key=key) for n, key in enumerate(["a", "b", None, None], 4)])
    assert [value for value, _ in await read_inbox(store, second)] == [3, 5, 6, 7]
    assert await store.inbox.list_for_run(first) == [
        MessageRecord(
            id=message.id,
            name="m",
            state=MessageState.PENDING,
            value=1,
            hidden_fields=("pin",),
            key="a",
            sender="ann",
            sent_at=clock.now(),
        )
    ]


async def test_early_messages_are_listed_and_deleted_by_tenant(store: Store, foreign: Store) -> None:
    await send(store, KEY, value=1)
    await send(store, KEY, value=2)
    await send(store, RunKey(job=JOB, key="k", tenant="globex"))
    await send(store, (await claim_new_run(store, tenant="acme")).run_id)
    await send(foreign, KEY)
    early = await store.inbox.list_early("acme")
    assert [(address, message.value) for address, message in early] == [(KEY, 1), (KEY, 2)]
    assert await store.inbox.list_early("acme", early[0][1].id) == early[1:]
    assert await store.inbox.count_early("acme") == 2
    assert await store.inbox.delete_early("acme") == 2
    assert [await store.inbox.count_early(tenant) for tenant in ("acme", "globex")] == [0, 1]
    assert await foreign.inbox.count_early("acme") == 1


async def test_run_adopts_only_the_unexpired_messages_for_its_address(
    store: Store, foreign: Store, clock: VirtualClock
) -> None:
    await send(foreign, KEY, value=-1)
    await send(store, RunKey(job=JOB, key="k", tenant="globex"), value=-2)
    await send(store, RunKey(job="other:job", key="k", tenant="acme"), value=-3)
    await send(store, RunKey(job=JOB, key="other", tenant="acme"), value=-4)
    await send(store, KEY, value=-5, expires_in=1)
    for value, key in enumerate(["a", "a", None, None], 1):
        assert await send(store, KEY, value=value, key=key) == Delivery(None)
    await clock.advance(1)
    stranger = await claim_new_run(foreign, tenant="acme", idempotency_key="k")
    claim = await claim_new_run(store, tenant="acme", idempotency_key="k")
    await send(store, KEY, value=-6, key="a")
    assert (await wait_for(store, claim, messages=["m"])).result == Encoded("1")
    assert await read_inbox(store, claim.run_id) == [(1, "received"), (3, "pending"), (4, "pending")]
    assert await read_inbox(foreign, stranger.run_id) == []
    assert await store.inbox.count_early("acme") == 3


async def test_message_wakes_only_a_run_that_waits_for_it(store: Store, clock: VirtualClock) -> None:
    claim = await claim_new_run(store)
    await wait_for(store, claim, messages=["m"])
    await suspend(store, claim, "wait")
    assert await send(store, claim.run_id, "other") == Delivery(claim.run_id)
    deliveries = await store.inbox.send([build_message(claim.run_id), build_message(claim.run_id)])
    assert deliveries == [
        Delivery(claim.run_id, NextAttempt(claim.queue, JOB, claim.run_id, 2)),
        Delivery(claim.run_id),
    ]
    assert (await store.runs.get(claim.run_id)).available_at == clock.now()
    assert await send(store, claim.run_id) == Delivery(claim.run_id)


async def test_duplicate_takes_over_the_pending_messages_that_it_lacks(store: Store) -> None:
    old, new = await claim_new_run(store), await claim_new_run(store)
    await store.inbox.send([build_message(old.run_id, value=n, key=str(n)) for n in (1, 2, 3)])
    await send(store, new.run_id, value=4, key="2")
    await wait_for(store, old, messages=["m"])
    await write(store, move_messages, {old.run_id: new.run_id})
    assert await read_inbox(store, old.run_id) == [(1, "received")]
    assert await read_inbox(store, new.run_id) == [(3, "pending"), (4, "pending")]
