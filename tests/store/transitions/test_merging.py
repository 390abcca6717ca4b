"""The merge of deferred runs, with the deferral forced so that SQLite covers it too."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import pytest
from sqlalchemy import select

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.durable import Entry, Wait, WaitResult
from actorjobs._model.encoded import Encoded
from actorjobs._model.merging import COMMIT
from actorjobs._model.run import Run, RunState, new_id
from actorjobs._store.durable.inbox import Message
from actorjobs._store.schema.tables import aliases
from actorjobs._store.store import Store
from actorjobs._store.transitions import admit
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import RunNotFound
from tests.store.conformance.features.dependencies import after
from tests.store.conformance.features.uniqueness import unique
from tests.store.conformance.support import claim_new_run, delete_run, insert_runs, later
from tests.store.support import fetch, read_row, write_row

QUEUED = Unique(while_="queued")
LATEST = Unique(while_="queued", on_conflict="replace")
ORDERED = "5\x1forder\x1f\x02"
"""A partition key with an order key."""

Defer: TypeAlias = Callable[..., Awaitable[str]]


@pytest.fixture
def defer(store: Store, monkeypatch: pytest.MonkeyPatch) -> Defer:
    """Return a function that commits a deferred run, and returns its ID."""

    async def insert(rule: Unique, **fields: Any) -> str:
        with monkeypatch.context() as patch:
            patch.setattr(admit, "find_deferrable", lambda *_, **__: [0])
            [result] = await store.dispatches.insert_all([unique(rule, **fields)])
        return result.run_id

    return insert


async def merge(store: Store) -> None:
    await store.dependencies.unblock([COMMIT], ())


@pytest.fixture
async def holder(store: Store) -> str:
    [run_id] = await insert_runs(store, unique(QUEUED))
    return run_id


@pytest.fixture
async def alias(store: Store, defer: Defer, holder: str) -> str:
    run_id = await defer(QUEUED)
    await merge(store)
    return run_id


async def test_alias_resolves_to_its_run_but_is_no_run(store: Store, foreign: Store, holder: str, alias: str) -> None:
    run = await store.runs.get(holder)
    assert await store.runs.resolve([alias, holder]) == [run, run]
    assert await store.runs.with_attempts(alias) == (run, [])
    assert await store.runs.get_existing([alias]) == []
    [error] = await foreign.runs.resolve([alias])
    assert isinstance(error, RunNotFound)


async def test_alias_is_deleted_with_its_run(store: Store, holder: str, alias: str) -> None:
    assert await fetch(store, select(aliases)) == [(alias, holder)]
    await delete_run(store, holder)
    assert await fetch(store, select(aliases)) == []


async def test_dependency_on_an_alias_refers_to_its_run(store: Store, holder: str, alias: str) -> None:
    [dependent] = await insert_runs(store, after(alias))
    [dependency] = await store.graph.list_for_runs([dependent])
    assert dependency.depends_on_id == holder


async def test_wait_for_an_alias_stays_pending(store: Store, alias: str) -> None:
    waiter = await claim_new_run(store)
    request = Wait(Entry("wait", "wait"), (), (alias,), is_new=True, is_due=False, is_cancelable=True)
    [result] = await store.journal.wait([(waiter.fence, request)])
    assert isinstance(result, WaitResult)
    assert result.entry.state == "pending"


async def test_messages_reach_the_run_before_and_after_the_merge(store: Store, defer: Defer, holder: str) -> None:
    async def send(run_id: str, key: str) -> None:
        await store.inbox.send([Message(id=new_id(), recipient=run_id, name="comment", value=Encoded("1"), key=key)])

    deferred = await defer(QUEUED)
    for run_id, key in ((holder, "a"), (deferred, "a"), (deferred, "b")):
        await send(run_id, key)
    await merge(store)
    await send(deferred, "c")
    assert [message.key for message in await store.inbox.list_for_run(holder)] == ["a", "b", "c"]


@pytest.mark.parametrize("has_holder", [False, True])
@pytest.mark.parametrize(("delay", "is_due"), [(2, True), (60, False)])
async def test_run_is_ordered_and_timed_as_of_its_dispatch(
    store: Store, clock: VirtualClock, defer: Defer, has_holder: bool, delay: int, is_due: bool
) -> None:
    if has_holder:
        await insert_runs(store, unique(LATEST))
        await clock.advance(1)
    dispatched_at = clock.now()
    due = later(dispatched_at, delay)
    deferred = await defer(LATEST, delay=delay, partition_key=ORDERED)
    before = await read_row(store, deferred)
    assert before.order_at == due
    await clock.advance(5)
    await merge(store)

    [run] = await store.runs.resolve([deferred])
    assert isinstance(run, Run)
    row = await read_row(store, run.id)
    assert (row.inserted_at, row.insert_seq, row.order_key) == (dispatched_at, before.insert_seq, before.order_key)
    assert (row.order_at, row.available_at) == ((due, clock.now()) if is_due else (None, due))


async def test_run_acquires_the_key_of_a_holder_that_has_finished(store: Store, defer: Defer, holder: str) -> None:
    deferred = await defer(QUEUED)
    await write_row(store, holder, state=RunState.SUCCEEDED.value, unique_digest=None)
    await merge(store)
    assert not (await store.runs.get(deferred)).is_blocked
    assert await fetch(store, select(aliases)) == []


async def test_run_with_a_corrupt_timing_is_canceled(store: Store, defer: Defer) -> None:
    deferred = await defer(QUEUED)
    await write_row(store, deferred, uniqueness_config='{"while_": "queued", "timing": {}}')
    await merge(store)
    assert (await store.runs.get(deferred)).state is RunState.CANCELED
