"""Conformance tests for the queries that correct a queue's depth in the broker."""

from __future__ import annotations

import asyncio

import pytest

import actorjobs as aj
from actorjobs._model.claims import NextAttempt
from actorjobs._model.run import Outcome, RunState
from actorjobs._store.store import Store
from tests.store.conformance.features.limits import OTHER, claim_runs, for_customer, insert_runs, set_limits
from tests.store.conformance.support import (
    JOB,
    QUEUE,
    StoreFixtures,
    Travel,
    claim_new_run,
    create_run_in,
    end,
    envelope,
    worker,
)


class Reconciling(StoreFixtures):
    @pytest.mark.quick_everywhere
    async def test_only_due_runs_of_the_queue_are_startable(self, store: Store, foreign: Store) -> None:
        for state in RunState:
            run = await create_run_in(store, state)
            assert await store.depth.count_startable(run.queue) == (state is RunState.QUEUED), state
        await insert_runs(store, envelope(priority=0), envelope(priority=9), envelope(), envelope(delay=3600))
        await insert_runs(foreign, envelope())
        assert await store.depth.count_startable(QUEUE) == 3

    async def test_delayed_run_becomes_startable(self, store: Store, travel: Travel) -> None:
        await insert_runs(store, envelope(delay=30), envelope(delay=90))
        await travel(60)
        assert await store.depth.count_startable(QUEUE) == 1

    async def test_paused_queue_has_no_startable_runs(self, store: Store, foreign: Store) -> None:
        await insert_runs(store, envelope(), envelope())
        await foreign.queues.set(QUEUE, is_paused=True)
        assert await store.depth.count_startable(QUEUE) == 2
        await store.queues.set(QUEUE, is_paused=True)
        assert await store.depth.count_startable(QUEUE) == 0

    async def test_concurrency_limit_caps_startable_runs(self, store: Store, foreign: Store) -> None:
        await set_limits(store, aj.Concurrency(2, by="customer_id"))
        foreign.use_partitions(store.limits.partitions)
        await foreign.workers.register(worker("theirs"))
        for client in (store, foreign):
            await insert_runs(client, *map(for_customer, (1, 1, 1, 1, 2)), envelope(job=OTHER))
        assert len(await claim_runs(foreign, owner="theirs")) == 4
        assert await store.depth.count_startable(QUEUE) == 4
        claims = await claim_runs(store)
        assert await store.depth.count_startable(QUEUE) == 0
        await end(store, next(claim for claim in claims if claim.payload.text == '{"customer_id":1}'))
        assert await store.depth.count_startable(QUEUE) == 1

    async def test_shared_limit_is_counted_once_across_partitions(self, store: Store) -> None:
        await set_limits(store, aj.Concurrency(3, key="all"), aj.Concurrency(2, by="customer_id"))
        await insert_runs(store, *(for_customer(number % 3) for number in range(9)))
        assert await store.depth.count_startable(QUEUE) == 3

    async def test_rate_limit_caps_startable_runs(self, store: Store, travel: Travel) -> None:
        await set_limits(store, aj.Rate(5, per=10, key="api"))
        await insert_runs(store, *(envelope() for _ in range(12)))
        assert await store.depth.count_startable(QUEUE) == 5
        assert len(await claim_runs(store)) == 5
        assert await store.depth.count_startable(QUEUE) == 0
        await travel(30)
        assert await store.depth.count_startable(QUEUE) == 5

    @pytest.mark.quick_everywhere
    async def test_due_runs_are_listed_with_their_next_attempt(self, store: Store, foreign: Store) -> None:
        retried = await claim_new_run(store, queue=QUEUE, priority=0)
        await end(store, retried, Outcome.FAILED)
        first, second = await insert_runs(store, envelope(priority=9), envelope(priority=4))
        await insert_runs(store, envelope(delay=3600), envelope(queue="other"))
        await insert_runs(foreign, envelope())
        due = list(await store.depth.list_due(QUEUE, offset=0, limit=10))
        assert sorted(due) == [
            NextAttempt(QUEUE, JOB, retried.run_id, 2),
            NextAttempt(QUEUE, JOB, first, 1),
            NextAttempt(QUEUE, JOB, second, 1),
        ]
        assert list(await store.depth.list_due(QUEUE, offset=1, limit=1)) == due[1:2]

    @pytest.mark.quick_everywhere
    async def test_reconciler_lease_has_one_holder(self, store: Store, peer: Store, foreign: Store) -> None:
        for client in (store, foreign):
            await client.queues.declare([QUEUE, "other"])
        acquired = await asyncio.gather(
            store.depth.acquire_lease(QUEUE, "a", 3600), peer.depth.acquire_lease(QUEUE, "b", 3600)
        )
        assert sorted(acquired) == [False, True]
        assert [await store.depth.acquire_lease(QUEUE, holder, 3600) for holder in "ab"] == list(acquired)
        assert await store.depth.acquire_lease("other", "c", 3600)
        assert await foreign.depth.acquire_lease(QUEUE, "c", 3600)

    async def test_reconciler_lease_expires_unless_renewed(self, store: Store, peer: Store, travel: Travel) -> None:
        await store.queues.declare([QUEUE])
        for _ in range(2):
            assert await store.depth.acquire_lease(QUEUE, "a", 15)
            await travel(10)
            assert not await peer.depth.acquire_lease(QUEUE, "b", 15)
        await travel(10)
        assert await peer.depth.acquire_lease(QUEUE, "b", 15)
        assert not await store.depth.acquire_lease(QUEUE, "a", 15)

    async def test_reconciler_lease_from_the_future_is_taken_over(self, store: Store, peer: Store) -> None:
        """Such a lease is left behind when the clock is set back."""
        await store.queues.declare([QUEUE])
        assert await store.depth.acquire_lease(QUEUE, "a", 3600)
        assert await peer.depth.acquire_lease(QUEUE, "b", 15)
