"""The references that a new run may make to other runs and to batches."""

from __future__ import annotations

import pytest

from actorjobs._model.run import Accepted, Outcome, RunState
from actorjobs._store.store import Store
from actorjobs.errors import InvalidOption, RunStateConflict
from tests.store.conformance.features.dependencies import after
from tests.store.conformance.support import claim_new_run, create_run_in, end, envelope, insert_runs, run_id, take


async def list_dependencies(store: Store, dependent: str) -> list[str]:
    return [dependency.id for dependency in (await store.runs.envelope(dependent)).after]


async def test_every_kind_of_cycle_is_rejected(store: Store) -> None:
    outer = await store.batches.open(run_id(), "outer")
    inner = await store.batches.open(run_id(), "inner", parent=outer)
    other = await store.batches.open(run_id(), "other")
    dead = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="key")
    waiter, dependent = await insert_runs(store, after(inner, batch=other), after(dead.id))
    first, second = run_id(), run_id()
    cycles = [
        *([after(upstream, batch=inner)] for upstream in (inner, outer, waiter, other)),
        [after(second, id=first), after(first, id=second)],
        [after(inner, id=first), after(first, batch=inner)],
        [after(dependent, idempotency_key="key")],
    ]
    for envelopes in cycles:
        with pytest.raises(InvalidOption, match="cycle"):
            await store.dispatches.insert_all(envelopes)
    await insert_runs(store, after(inner, batch=outer), after(waiter, idempotency_key="key"))


async def test_only_the_latest_attempt_adds_runs(store: Store) -> None:
    batch = await store.batches.open(run_id(), "import")
    claim = await claim_new_run(store)
    await end(store, claim, Outcome.FAILED)
    await take(store, queue=claim.queue)
    results = await store.dispatches.insert([envelope(batch=batch, added_by=(claim.run_id, n)) for n in (1, 2)])
    assert list(map(type, results)) == [RunStateConflict, Accepted]


async def test_conditional_replay_needs_an_unchanged_original(store: Store) -> None:
    dead = await create_run_in(store, RunState.DEAD_LETTERED)
    conditions = [(run_id(), dead.state), (dead.id, RunState.CANCELED), (dead.id, dead.state), (dead.id, dead.state)]
    results = await store.dispatches.insert([envelope(replay_of=old, replay_if=state) for old, state in conditions])
    assert list(map(type, results)) == [RunStateConflict, RunStateConflict, Accepted, RunStateConflict]


async def test_closed_batch_accepts_repeats_of_its_own_runs_only(store: Store) -> None:
    batch = await store.batches.open(run_id(), "import")
    keys = "member", "adopted", "outside"
    await insert_runs(store, *(envelope(idempotency_key=key) for key in keys[1:]))
    await store.dispatches.insert_all([envelope(idempotency_key=key, batch=batch) for key in keys[:2]])
    await store.batches.cancel(batch)
    results = await store.dispatches.insert([envelope(idempotency_key=key, batch=batch) for key in keys])
    assert list(map(type, results)) == [Accepted, Accepted, RunStateConflict]


async def test_batch_never_adopts_its_own_member_or_dependent(store: Store) -> None:
    batch = await store.batches.open(run_id(), "import")
    await insert_runs(store, envelope(idempotency_key="a", batch=batch), after(batch, idempotency_key="b"))
    await store.dispatches.insert_all([envelope(idempotency_key=key, batch=batch) for key in "ab"])
    assert await store.batches.list_adopted_runs(batch) == []


async def test_earlier_and_later_dependents_wait_for_the_last_replay(store: Store) -> None:
    dead = await create_run_in(store, RunState.DEAD_LETTERED)
    [earlier] = await insert_runs(store, after(dead.id, idempotency_key="key"))
    second = await create_run_in(store, RunState.DEAD_LETTERED, replay_of=dead.id)
    [last] = await insert_runs(store, envelope(replay_of=second.id))
    [later] = await insert_runs(store, after(dead.id, second.id))
    assert await list_dependencies(store, earlier) == await list_dependencies(store, later) == [last]


async def test_repeated_dispatch_adds_no_dependency(store: Store) -> None:
    existing, other = await insert_runs(store, envelope(idempotency_key="key"), envelope())
    await store.dispatches.insert_all([after(other, idempotency_key="key")])
    assert await list_dependencies(store, existing) == []
