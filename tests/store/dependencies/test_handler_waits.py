"""The recorded waits of handlers, and the graph of what they need."""

from __future__ import annotations

import pytest
from sqlalchemy import select

import actorjobs as aj
from actorjobs._model.claims import Claim
from actorjobs._model.durable import Entry, Wait
from actorjobs._model.lifecycle import Suspension
from actorjobs._model.run import Outcome, new_id
from actorjobs._model.wait_graph import MAX_BRANCHES, HandlerWait, WaitGraph
from actorjobs._store.schema.tables import waits
from actorjobs._store.store import Store
from tests.store.conformance.features.dependencies import after
from tests.store.conformance.support import OWNER, claim_new_run, end, envelope, insert_runs
from tests.store.limits.support import claim_all, claim_once, for_customer, start_worker
from tests.store.support import fetch


def wait_of(claim: Claim, awaited_id: str, depth: int = 0) -> HandlerWait:
    return HandlerWait(claim.run_id, claim.attempt, depth, awaited_id)


async def wait_for(store: Store, awaited_id: str) -> WaitGraph:
    await store.handler_waits.record([wait_of(await claim_new_run(store), awaited_id)], [])
    return await store.handler_waits.load()


def list_needed(graph: WaitGraph) -> list[tuple[str, int]]:
    return [(run.id, graph.depths[run.id]) for run in graph.needed]


async def test_recorded_wait_counts_in_its_namespace_until_it_ends(store: Store, peer: Store, foreign: Store) -> None:
    child, _ = await insert_runs(store, envelope(), envelope())
    wait = wait_of(await claim_new_run(store), child, depth=2)
    for _ in range(2):
        await store.handler_waits.record([wait], [])
    assert list_needed(await peer.handler_waits.load()) == [(child, 3)]
    assert not (await foreign.handler_waits.load()).edges
    assert not (await store.handler_waits.load([], OWNER)).edges  # The worker's own waits are newer.
    assert not (await peer.handler_waits.load_part([])).edges
    await store.handler_waits.record([], [wait])
    assert not await fetch(store, select(waits))


async def test_wait_of_an_ended_attempt_is_ignored_and_deleted(store: Store, foreign: Store) -> None:
    [child] = await insert_runs(store, envelope())
    lost, running = await claim_new_run(store), await claim_new_run(store)
    await store.handler_waits.record([wait_of(lost, child), wait_of(running, child)], [])
    await end(store, lost, Outcome.LOST)
    assert list((await store.handler_waits.load()).handlers) == [running.run_id]
    await foreign.handler_waits.delete_stale()
    assert len(await fetch(store, select(waits))) == 2
    await store.handler_waits.delete_stale()
    assert await fetch(store, select(waits.c.run_id)) == [(running.run_id,)]


async def test_own_wait_counts_after_its_handler_has_completed_the_run(store: Store) -> None:
    [child] = await insert_runs(store, envelope())
    parent = await claim_new_run(store)
    await end(store, parent)
    assert list_needed(await store.handler_waits.load_part([wait_of(parent, child)])) == [(child, 1)]


async def test_chain_needs_its_first_unfinished_link(store: Store) -> None:
    links = await insert_runs(store, envelope())
    for _ in range(3):
        links += await insert_runs(store, after(links[-1]))
    assert list_needed(await wait_for(store, links[-1])) == [(links[0], 1)]


@pytest.mark.parametrize("size", [3, MAX_BRANCHES + 5])
async def test_batch_needs_its_first_members_and_those_of_nested_batches(store: Store, size: int) -> None:
    outer = await store.batches.open(new_id(), "outer")
    inner = await store.batches.open(new_id(), "inner", parent=outer)
    members = await insert_runs(store, *(envelope(batch=outer) for _ in range(size)))
    nested, _ = await insert_runs(store, envelope(batch=inner), envelope())
    graph = await wait_for(store, outer)
    assert sorted(list_needed(graph)) == [(run_id, 1) for run_id in (*members[:MAX_BRANCHES], nested)]


async def test_durable_run_needs_its_children_and_its_messages(store: Store) -> None:
    [child] = await insert_runs(store, envelope())
    saga = await claim_new_run(store)
    wait = Wait(Entry("wait", "wait"), ("approval",), (child,), is_new=True, is_due=False, is_cancelable=True)
    await store.journal.wait([(saga.fence, wait)])
    await end(store, saga, Outcome.SUSPENDED, delay=3600, suspension=Suspension(awaits=("wait",)))
    graph = await wait_for(store, saga.run_id)
    assert list_needed(graph) == [(child, 1), (saga.run_id, 1)]
    assert "the message 'approval'" in graph.labels.values()


async def test_ordered_run_needs_the_head_of_its_key(store: Store) -> None:
    await start_worker(store, aj.Ordered(by="customer"))
    head, _, last = await insert_runs(store, *(for_customer("ada") for _ in range(3)))
    assert not (await claim_once(store, run_ids=(last,))).claims  # This assigns the order keys.
    assert list_needed(await wait_for(store, last)) == [(head, 1)]


@pytest.mark.parametrize(("limit", "is_deadlocked"), [(1, True), (2, False)])
async def test_run_needs_the_waiting_handlers_that_use_up_its_limit(
    store: Store, limit: int, is_deadlocked: bool
) -> None:
    await start_worker(store, aj.Concurrency(limit))
    await insert_runs(store, *(envelope() for _ in range(limit)))
    parent, *_ = await claim_all(store)
    [child] = await insert_runs(store, envelope())
    assert not await claim_all(store)
    await store.handler_waits.record([wait_of(parent, child)], [])
    assert (await store.handler_waits.load()).deadlocked == [parent.run_id] * is_deadlocked
