"""Claims for specific runs, which skip the backlog but no other rule."""

from __future__ import annotations

from typing import Any

import actorjobs as aj
from actorjobs._store.store import Store
from tests.store.conformance.features.limits import OTHER
from tests.store.conformance.support import QUEUE, claim_new_run, envelope, insert_runs
from tests.store.limits.support import OTHER_QUEUE, claim_all, claim_once, for_customer, start_worker
from tests.store.support import write_row


async def claim_ids(store: Store, *run_ids: str, **fields: Any) -> list[str]:
    return [claim.run_id for claim in await claim_all(store, run_ids=run_ids, **fields)]


async def test_only_the_requested_runs_are_claimed(store: Store) -> None:
    _, second, third, _ = await insert_runs(store, envelope(priority=9), envelope(), envelope(), envelope())
    assert await claim_ids(store, third, second, limit=1) == [third]
    assert await claim_ids(store, third, second) == [second]


async def test_runs_that_no_other_claim_would_take_are_left(store: Store, clock: aj.VirtualClock) -> None:
    running = await claim_new_run(store, queue=QUEUE)
    suspect, *others = await insert_runs(
        store,
        envelope(),
        envelope(delay=60),
        envelope(expires_in=1),
        envelope(version=2),
        envelope(job="unknown"),
        envelope(queue=OTHER_QUEUE),
    )
    await write_row(store, suspect, lost_attempts=2)
    await clock.advance(2)
    run_ids = [running.run_id, suspect, *others]
    assert await claim_ids(store, *run_ids) == []
    assert await claim_ids(store, *run_ids, poison_candidates=True) == [suspect]


async def test_paused_queue_has_no_claims(store: Store) -> None:
    [run_id] = await insert_runs(store, envelope())
    await store.queues.set(QUEUE, is_paused=True)
    assert await claim_ids(store, run_id) == []


async def test_limits_apply_to_runs_that_have_no_partition_yet(store: Store) -> None:
    run_ids = await insert_runs(store, *map(for_customer, ["ada", "ada", "ada", "bob"]), envelope(job=OTHER))
    await start_worker(store, aj.Concurrency(1, by="customer"))
    assert sorted(await claim_ids(store, *run_ids[1:])) == [run_ids[1], *run_ids[3:]]


async def test_rate_limit_reports_when_the_run_can_start(store: Store) -> None:
    await start_worker(store, aj.Rate(1, per=60))
    first, second = await insert_runs(store, envelope(), envelope())
    assert await claim_ids(store, first) == [first]
    result = await claim_once(store, run_ids=(second,))
    assert not result.claims
    assert result.next_due is not None
    assert 59 < result.next_due < 62


async def test_requested_run_never_overtakes_the_head_of_its_key(store: Store) -> None:
    await start_worker(store, aj.Ordered(by="customer"))
    head, last = await insert_runs(store, for_customer("ada"), for_customer("ada"))
    assert await claim_ids(store, last) in ([], [head])
    await claim_ids(store, head)
    assert [(await store.runs.get(run_id)).state for run_id in (head, last)] == ["running", "queued"]
