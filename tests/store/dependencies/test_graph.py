"""The part of the dependency graph that a finished run makes the store read."""

from __future__ import annotations

import pytest

from actorjobs._model.run import Outcome
from actorjobs._store.dependencies.graph import MAX_DEPTH
from actorjobs._store.store import Store
from tests.store.conformance.features.dependencies import after, unblock
from tests.store.conformance.support import cancel_run, claim_new_run, end, insert_runs, run_id, statements, take


async def insert_chain(store: Store, first_id: str, length: int) -> list[str]:
    links = [after(first_id, is_intermediate=True)]
    for _ in range(length - 1):
        links.append(after(links[-1].id))
    return await insert_runs(store, *links)


@pytest.mark.parametrize("outcome", ["pending", "succeeded", "canceled"])
async def test_check_of_a_link_ignores_the_rest_of_its_chain(store: Store, outcome: str) -> None:
    counts: list[int] = []
    for length in (2, 2 * MAX_DEPTH):
        first = await claim_new_run(store, queue=f"of-{length}")
        await insert_chain(store, first.run_id, length)
        if outcome == "succeeded":
            await end(store, first)
        elif outcome == "canceled":
            await cancel_run(store, first.run_id)
            await end(store, first, Outcome.CANCELED)
        with statements() as executed:
            result = await unblock(store, first.run_id)
        assert (len(result.due), len(result.canceled)) == (outcome == "succeeded", outcome == "canceled")
        assert not any("RECURSIVE" in statement for statement in executed)
        counts.append(len(executed))
    assert counts[0] == counts[1]


async def test_failed_batch_reaches_a_batch_behind_a_chain(store: Store) -> None:
    failing = await store.batches.open(run_id(), "failing")
    stuck = await store.batches.open(run_id(), "stuck")
    member = await claim_new_run(store, batch=failing)
    *_, last_id = await insert_chain(store, failing, 3)
    await insert_runs(store, after(last_id, batch=stuck))
    for batch in (failing, stuck):
        await store.batches.seal(batch)
    await end(store, member, Outcome.FAILED, permanent=True)
    assert (await store.dependencies.unblock((), [failing])).ended == [failing]
    assert (await unblock(store, failing)).ended == [stuck]


async def test_claim_tells_whether_a_link_follows(store: Store) -> None:
    first = await claim_new_run(store)
    await insert_chain(store, first.run_id, 2)
    await end(store, first)
    await unblock(store, first.run_id)
    [link] = await take(store)
    assert link.is_intermediate
    assert not first.is_intermediate
