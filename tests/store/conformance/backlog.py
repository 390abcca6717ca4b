"""Conformance tests for backlog counts and ages."""

from __future__ import annotations

import pytest

from actorjobs._model.run import RunState
from actorjobs._store.reports import Backlog, QueueCounts
from actorjobs._store.store import Store
from tests.store.conformance.support import (
    QUEUE,
    StoreFixtures,
    Travel,
    create_run_in,
    envelope,
    insert_runs,
)


class Counting(StoreFixtures):
    async def test_empty_store_has_no_backlog(self, store: Store, foreign: Store) -> None:
        await insert_runs(foreign, envelope())
        assert await store.queues.backlog() == Backlog()

    @pytest.mark.quick_everywhere
    async def test_backlog_counts_runs_by_queue_and_state(self, store: Store, travel: Travel) -> None:
        await store.queues.declare(["idle"])
        for state in RunState:
            await create_run_in(store, state, queue=f"of-{state}")
        await insert_runs(store, envelope(), envelope(), envelope(delay=30))
        await travel(20.0)
        backlog = await store.queues.backlog()
        assert backlog.scheduled == 2
        assert dict(backlog.queues) == {
            "idle": QueueCounts(),
            "of-queued": QueueCounts(ready=1, oldest_age=20.0),
            "of-retrying": QueueCounts(retrying=1),
            "of-running": QueueCounts(running=1),
            "of-scheduled": QueueCounts(scheduled=1),
            "of-dead_lettered": QueueCounts(dead_lettered=1),
            QUEUE: QueueCounts(ready=2, oldest_age=20.0, scheduled=1),
        }

    @pytest.mark.quick_everywhere
    async def test_ready_count_covers_all_queues_priorities_and_partitions(self, store: Store, foreign: Store) -> None:
        await store.queues.declare(["idle", QUEUE])
        await insert_runs(foreign, envelope())
        for state in RunState:
            await create_run_in(store, state, queue=f"of-{state}")
        runs = [envelope(priority=0), envelope(priority=9), envelope(), envelope(delay=3600)]
        await insert_runs(store, *runs)
        await self.limit(store, runs[2].id, "customer=7")
        assert await store.queues.ready() == {"of-queued": 1, QUEUE: 3}

    async def test_backlog_age_counts_from_due_time(self, store: Store, travel: Travel) -> None:
        await insert_runs(store, envelope(delay=30))
        retrying = await create_run_in(store, RunState.RETRYING)  # due in a minute
        await travel(70.0)
        queues = (await store.queues.backlog()).queues
        assert queues[QUEUE] == QueueCounts(ready=1, oldest_age=40.0)
        assert queues[retrying.queue] == QueueCounts(ready=1, oldest_age=10.0, ready_retries=1)
        ages = {queue.name: (queue.ready, queue.oldest_age) for queue in await store.queues.list()}
        assert ages == {QUEUE: (1, 40.0), retrying.queue: (1, 10.0)}
