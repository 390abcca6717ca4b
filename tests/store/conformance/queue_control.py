"""Conformance tests for queue settings, polling and notifications."""

from __future__ import annotations

import asyncio

import pytest

from actorjobs._model.run import RunFilter, RunState
from actorjobs._store.admin.tenants import TenantCounts
from actorjobs._store.backends import mysql
from actorjobs._store.records import QueueInfo, WorkerMetadata
from actorjobs._store.sql import scan_cursor
from actorjobs._store.store import Store
from tests.store.conformance.support import (
    JOB,
    NASTY,
    OWNER,
    QUEUE,
    StoreFixtures,
    cancel_run,
    claim_new_run,
    create_run_in,
    end,
    envelope,
    insert_runs,
    take,
    worker,
)


class ControllingQueues(StoreFixtures):
    async def test_queues_are_declared_once(self, store: Store, peer: Store, foreign: Store) -> None:
        await store.queues.declare(["b", "a"])
        await asyncio.gather(*(client.queues.declare(["c", "b"]) for client in (store, peer, store, peer)))
        await store.queues.declare([])
        assert list(await peer.queues.list()) == [QueueInfo(name=name) for name in ("a", "b", "c")]
        assert list(await foreign.queues.list()) == []

    async def test_unfinished_runs_are_counted_by_tenant(self, store: Store, foreign: Store) -> None:
        await create_run_in(store, RunState.SUCCEEDED, tenant="finished")
        await claim_new_run(store, tenant="acme")
        await insert_runs(
            store, envelope(), envelope(tenant="acme"), envelope(tenant="Acme", queue="other", delay=3600)
        )
        tenants = (await store.tenants.backlog(RunFilter())).tenants
        assert {name: (counts.ready, counts.running, counts.scheduled) for name, counts in tenants.items()} == {
            "acme": (1, 1, 0),
            "Acme": (0, 0, 1),
        }
        assert (await store.tenants.backlog(RunFilter(queue="other"))).tenants == {"Acme": TenantCounts(scheduled=1)}
        assert (await foreign.tenants.backlog(RunFilter())).tenants == {}

    async def test_declaring_a_queue_again_changes_nothing(self, store: Store, peer: Store) -> None:
        await store.queues.set("a", is_paused=True, concurrency=3, reason="maintenance")
        await peer.queues.declare(["a"])
        assert list(await peer.queues.list()) == [
            QueueInfo(name="a", is_paused=True, concurrency=3, reason="maintenance")
        ]

    async def test_pause_and_concurrency_settings_are_independent(self, store: Store) -> None:
        assert await store.queues.set("a", is_paused=True, reason=NASTY) == QueueInfo(
            name="a", is_paused=True, reason=NASTY
        )
        assert await store.queues.set("a", concurrency=7) == QueueInfo(
            name="a", is_paused=True, concurrency=7, reason=NASTY
        )
        assert await store.queues.set("a", is_paused=False) == QueueInfo(name="a", concurrency=7)
        assert await store.queues.set("a") == QueueInfo(name="a", concurrency=7)
        assert list(await store.queues.list()) == [QueueInfo(name="a", concurrency=7)]

    async def test_queue_list_counts_waiting_and_running_runs(self, store: Store, foreign: Store) -> None:
        await store.queues.declare(["idle"])
        for state in RunState:
            await create_run_in(store, state, queue=f"of-{state}")
        await insert_runs(store, envelope(), envelope(delay=60))
        await insert_runs(foreign, envelope(), envelope(queue="theirs"))
        counts = {queue.name: (queue.waiting, queue.ready, queue.running) for queue in await store.queues.list()}
        assert counts == {
            "idle": (0, 0, 0),
            "of-queued": (1, 1, 0),
            "of-retrying": (1, 0, 0),
            "of-running": (0, 0, 1),
            "of-scheduled": (1, 0, 0),
            QUEUE: (2, 1, 0),
        }
        assert [queue.name for queue in await store.queues.list()] == sorted(counts)

    @pytest.mark.quick_everywhere
    async def test_poll_returns_queue_settings_and_cancel_requests(
        self, store: Store, peer: Store, foreign: Store
    ) -> None:
        await peer.queues.set("a", is_paused=True, reason="maintenance")
        await peer.queues.set("b", concurrency=4)
        await foreign.queues.set("theirs", is_paused=True)
        first = await claim_new_run(store)
        second = await claim_new_run(store)
        other = await claim_new_run(store, "worker-2")
        for claim in (first, other):
            await cancel_run(peer, claim.run_id, NASTY, "ann")
        poll = await store.queues.poll(OWNER, [])
        assert dict(poll.queues) == {
            "a": QueueInfo(name="a", is_paused=True, reason="maintenance"),
            "b": QueueInfo(name="b", concurrency=4),
        }
        assert dict(poll.cancel) == {first.run_id: False}
        await cancel_run(store, second.run_id, force=True)
        assert dict((await store.queues.poll(OWNER, [])).cancel) == {first.run_id: False, second.run_id: True}
        await end(store, first)
        assert dict((await store.queues.poll(OWNER, [])).cancel) == {second.run_id: True}

    async def test_poll_between_full_scans_checks_only_claimed_runs(
        self, store: Store, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(scan_cursor, "SLOW_SECONDS", -1.0)
        monkeypatch.setattr(scan_cursor, "FULL_SCAN_INTERVAL", 3600.0)
        own, orphan, lost = [(await claim_new_run(store, owner)).run_id for owner in (OWNER, OWNER, "worker-2")]
        await store.queues.poll(OWNER, [])
        for run_id in (own, orphan, lost):
            await cancel_run(store, run_id)
        assert (await store.queues.poll(OWNER, [], [own, lost])).cancel == {own: False}
        assert "reconcile" in (await store.queues.poll(OWNER, [], [])).sweeps

    async def test_poll_reports_due_times_and_needed_sweeps(self, store: Store) -> None:
        queues = [QUEUE, "later", "empty"]
        await store.queues.declare([*queues, "other"])
        poll = await store.queues.poll(OWNER, queues)
        assert (poll.due, poll.limited, poll.sweeps) == ({}, set(), set())
        later, due, *_ = await insert_runs(
            store,
            envelope(queue="later", delay=3600),
            envelope(),
            envelope(delay=1800, priority=9),
            envelope(queue="other"),
        )
        poll = await store.queues.poll(OWNER, queues)
        assert {queue: round(seconds / 600) for queue, seconds in poll.due.items()} == {QUEUE: 0, "later": 6}
        [claim] = await take(store)
        assert claim.run_id == due
        await cancel_run(store, later)
        await insert_runs(store, envelope(queue="other", expires_in=0))
        poll = await store.queues.poll(OWNER, queues)
        assert (list(poll.due), poll.sweeps) == ([QUEUE], {"expiry", "reconcile"})

    async def test_listener_receives_notifications_from_other_stores(self, store: Store, peer: Store) -> None:
        if store.url.startswith(mysql.BACKEND.schemes):
            pytest.skip("MySQL and MariaDB have no notifications, so workers poll.")
        notified = asyncio.Event()
        async with store.listen(lambda _: notified.set()):
            await asyncio.sleep(0.2)  # Some listeners are notified once on startup.
            notified.clear()
            await insert_runs(peer, envelope())
            peer.notify("default")
            await asyncio.wait_for(notified.wait(), 60)
        notified.clear()
        await insert_runs(peer, envelope())
        peer.notify("default")
        await asyncio.sleep(0.1)
        assert not notified.is_set()

    async def test_open_and_close_are_idempotent(self, store: Store) -> None:
        await store.open()
        await insert_runs(store, envelope())
        await store.close()
        await store.close()

    async def test_worker_metadata_is_listed(self, store: Store, peer: Store) -> None:
        await store.workers.register(worker())
        metadata = WorkerMetadata(
            jobs={JOB: 3, "suite:new": 1}, queues={"q": 1}, unavailable_queues={"q": "no connection"}
        )
        await store.workers.update_metadata(OWNER, metadata)
        assert [info.metadata for info in await peer.workers.list()] == [metadata]
