"""Claiming the runs of each `Ordered` key one at a time, and parking the runs behind its head."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.claims import ClaimRequest
from actorjobs._model.poison import POISON_CANDIDATE_THRESHOLD
from actorjobs._model.run import Outcome
from actorjobs._store.limits import ordering
from actorjobs._store.limits.ordering import Head, HeadCheck
from actorjobs._store.schema.tables import OrderRank
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs._support.pacing import get_pacing
from tests.store.conformance import OpenStore
from tests.store.conformance.claim import ids
from tests.store.conformance.features.limits import insert_runs
from tests.store.conformance.support import JOB, QUEUE, cancel_run, end, later, row_to_claim, take
from tests.store.limits.support import (
    OTHER_QUEUE,
    claim_all,
    claim_ids,
    claim_once,
    for_customer,
    start_worker,
    use_limits,
)
from tests.store.support import read_row, write_row

ORDERED = aj.Ordered(by="customer")
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
HEAD = Head("m", "customer=a", OrderRank.WAITING, "queued", QUEUE, "", JOB, 2, 0, 5, NOON, NOON, NOON, None, None)


async def list_parked(store: Store, run_ids: list[str]) -> list[bool]:
    return [PartitionKey.parse((await read_row(store, run_id)).partition_key).is_parked for run_id in run_ids]


async def park_behind_retry(store: Store, customer: str, count: int = 2) -> list[str]:
    """Return a head that retries in a minute, followed by the parked runs."""
    run_ids = await insert_runs(store, *(for_customer(customer) for _ in range(count)))
    [head] = await claim_all(store)
    await end(store, head, Outcome.FAILED, delay=60)
    assert await claim_all(store) == []
    return run_ids


@pytest.mark.parametrize(
    ("fields", "is_claimable"),
    [
        ({}, True),
        ({"state": "dead_lettered"}, False),
        ({"queue": OTHER_QUEUE}, False),
        ({"job": "suite:unknown", "version": 0}, False),
        ({"version": 3}, False),
        ({"lost_attempts": POISON_CANDIDATE_THRESHOLD - 1}, True),
        ({"lost_attempts": POISON_CANDIDATE_THRESHOLD}, False),
        ({"expires_at": later(NOON, 0.001)}, True),
        ({"expires_at": NOON}, False),
    ],
)
def test_head_is_claimable_under_the_conditions_of_any_claim(fields: dict[str, Any], is_claimable: bool) -> None:
    request = ClaimRequest(queue=QUEUE, jobs={JOB: 2}, limit=1)
    assert HEAD._replace(**fields).is_claimable(request, NOON) == is_claimable


def test_head_is_uncertain_until_it_starts_or_precedes_every_run_without_a_key() -> None:
    assert not HEAD.is_uncertain
    assert HEAD._replace(horizon=NOON).is_uncertain
    assert not HEAD._replace(horizon=later(NOON, 0.001)).is_uncertain
    assert not HEAD._replace(horizon=NOON, order_rank=OrderRank.STARTED).is_uncertain


def test_heads_sort_by_attempts_and_then_by_position() -> None:
    soon = later(NOON, 1)
    expected = [
        HEAD._replace(order_rank=OrderRank.STARTED, order_at=later(NOON, 2)),
        HEAD._replace(order_rank=OrderRank.ATTEMPTED, order_at=soon),
        HEAD._replace(order_rank=OrderRank.HOLDING, insert_seq=0, id="z"),
        HEAD._replace(order_rank=OrderRank.PINNED, id="a"),
        HEAD,
        HEAD._replace(order_inserted_at=soon, insert_seq=1),
        HEAD._replace(order_at=soon, insert_seq=1),
    ]
    assert all(first.sort_key < second.sort_key for first, second in pairwise(expected))


def test_only_the_checked_head_of_an_ordered_partition_may_start() -> None:
    ordered = PartitionKey(4, None, ("customer=a",), "customer=a").format()
    check = HeadCheck(heads={ordered: "head"})
    assert check.allows(row_to_claim("head", partition_key=ordered))
    assert not check.allows(row_to_claim("other", partition_key=ordered))
    assert check.allows(row_to_claim("other", partition_key=PartitionKey(4, None, ("api",)).format()))


async def test_runs_of_a_key_start_one_at_a_time_regardless_of_priority(store: Store, foreign: Store) -> None:
    use_limits(foreign, ORDERED)
    await insert_runs(foreign, for_customer("a"))
    await start_worker(store, ORDERED)
    in_order = await insert_runs(store, *(for_customer("a", priority=priority) for priority in (0, 9, 4)))
    independent = await insert_runs(store, for_customer("b"), for_customer(None), for_customer(None))
    *others, head = await claim_all(store)
    assert sorted(ids(others)) == independent
    started = [head.run_id]
    for _ in in_order[1:]:
        await end(store, head)
        [head] = await claim_all(store)
        started.append(head.run_id)
    assert started == in_order


async def test_runs_are_parked_behind_a_retry_and_unparked_one_by_one(store: Store, clock: VirtualClock) -> None:
    await start_worker(store, ORDERED)
    run_ids = await park_behind_retry(store, "a", 3)
    assert await list_parked(store, run_ids) == [False, True, True]
    await clock.advance(60)
    assert ids((await claim_once(store)).claims) == run_ids[:1]
    assert await list_parked(store, run_ids) == [False, False, True]


async def test_parking_affects_only_one_queue_and_namespace(store: Store, foreign: Store) -> None:
    await start_worker(store, ORDERED)
    use_limits(foreign, ORDERED)
    await park_behind_retry(store, "a", 1)
    run_ids = await insert_runs(store, for_customer("a"), for_customer("a", queue=OTHER_QUEUE))
    run_ids += await insert_runs(foreign, for_customer("a"))
    await claim_all(store)
    assert await list_parked(store, run_ids) == [True, False, False]


async def test_head_in_another_queue_blocks_its_key(store: Store) -> None:
    await start_worker(store, ORDERED)
    _, second = await insert_runs(store, for_customer("a", queue=OTHER_QUEUE), for_customer("a"))
    assert await claim_all(store) == []
    [head] = await claim_all(store, queue=OTHER_QUEUE)
    assert await claim_all(store) == []
    await end(store, head)
    assert await claim_ids(store) == [second]


async def test_poison_candidate_blocks_its_key_and_is_not_parked(store: Store) -> None:
    await start_worker(store, ORDERED)
    run_ids = await insert_runs(store, for_customer("a"), for_customer("a"))
    await write_row(store, run_ids[0], lost_attempts=POISON_CANDIDATE_THRESHOLD)
    assert await claim_all(store) == []
    assert await list_parked(store, run_ids) == [False, True]
    assert await claim_ids(store, poison_candidates=True) == run_ids[:1]


async def test_new_run_unparks_the_head_of_its_key(store: Store) -> None:
    await start_worker(store, ORDERED)
    canceled, parked = await park_behind_retry(store, "a")
    await cancel_run(store, canceled)
    await insert_runs(store, for_customer("a"), for_customer("b"))
    assert len((await claim_once(store)).claims) >= 1  # A claim that finds a run does not sweep.
    assert await list_parked(store, [parked]) == [False]


async def test_sweep_pages_through_parked_runs_to_find_a_head(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordering, "SWEEP_BATCH_SIZE", 1)
    await start_worker(store, ORDERED)
    first = await park_behind_retry(store, "a")
    last = await park_behind_retry(store, "b")
    for canceled, parked in (last, first):
        await cancel_run(store, canceled)
        assert await claim_ids(store) == [parked]


async def test_periodic_sweep_is_throttled_after_its_first_round(
    open_store: OpenStore, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    pacing = replace(get_pacing(clock), defers_ordered_runs=True)
    monkeypatch.setattr("actorjobs._store.context.get_pacing", lambda _: pacing)
    monkeypatch.setattr(ordering, "SWEEP_SHARE", 1e-12)
    store = await open_store("default", clock)
    await start_worker(store, ORDERED)
    canceled, parked = await park_behind_retry(store, "a")
    await cancel_run(store, canceled)
    result = await claim_once(store)
    assert not result.claims
    assert result.next_due is not None
    assert result.next_due > 0
    store.ordering.restart_sweeps()
    assert await claim_ids(store) == [parked]


async def test_idle_worker_completes_its_first_sweep_without_a_pause(
    store: Store, open_store: OpenStore, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_worker(store, ORDERED)
    await park_behind_retry(store, "a")
    await park_behind_retry(store, "b")
    pacing = replace(get_pacing(clock), defers_ordered_runs=True)
    monkeypatch.setattr("actorjobs._store.context.get_pacing", lambda _: pacing)
    monkeypatch.setattr(ordering, "SWEEP_BATCH_SIZE", 1)
    restarted = await open_store("default", clock)
    await start_worker(restarted, ORDERED, owner="restarted")
    assert [(await claim_once(restarted, "restarted")).next_due for _ in range(3)] == [0, 0, 60]


async def test_parked_runs_are_released_when_the_order_is_removed(store: Store) -> None:
    await start_worker(store, ORDERED)
    _, *parked = await park_behind_retry(store, "a", 3)
    use_limits(store)
    await claim_all(store)
    assert sorted(ids(await take(store))) == parked
