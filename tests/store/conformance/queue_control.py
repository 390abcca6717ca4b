"""What operators want: queues, and what is to be canceled; and noticing what others did."""

from __future__ import annotations

import asyncio

import pytest

from actorjobs._model.run import RunState
from actorjobs._store import Store
from actorjobs._store.backends import mysql
from actorjobs._store.records import QueueInfo, WorkerMetadata
from tests.store.conformance.support import (
    JOB,
    NASTY,
    OWNER,
    QUEUE,
    StoreSetting,
    accepted,
    brought_to,
    end,
    envelope,
    take,
    taken,
    worker,
)


class Wishing(StoreSetting):
    async def test_queues_are_declared_once(self, store: Store, twin: Store, foreign: Store) -> None:
        await store.queues.declare(["b", "a"])
        await asyncio.gather(*(one.queues.declare(["c", "b"]) for one in (store, twin, store, twin)))
        await store.queues.declare([])
        assert list(await twin.queues.list()) == [QueueInfo(name=name) for name in ("a", "b", "c")]
        assert list(await foreign.queues.list()) == []

    async def test_declaring_a_queue_again_changes_nothing(self, store: Store, twin: Store) -> None:
        await store.queues.set("a", is_paused=True, concurrency=3, reason="maintenance")
        await twin.queues.declare(["a"])
        assert list(await twin.queues.list()) == [
            QueueInfo(name="a", is_paused=True, concurrency=3, reason="maintenance")
        ]

    async def test_pausing_scaling_and_resuming_leave_each_other_alone(self, store: Store) -> None:
        assert await store.queues.set("a", is_paused=True, reason=NASTY) == QueueInfo(
            name="a", is_paused=True, reason=NASTY
        )
        assert await store.queues.set("a", concurrency=7) == QueueInfo(
            name="a", is_paused=True, concurrency=7, reason=NASTY
        )
        assert await store.queues.set("a", is_paused=False) == QueueInfo(name="a", concurrency=7)
        assert await store.queues.set("a") == QueueInfo(name="a", concurrency=7)
        assert list(await store.queues.list()) == [QueueInfo(name="a", concurrency=7)]

    async def test_queues_show_what_waits_and_runs(self, store: Store, foreign: Store) -> None:
        await store.queues.declare(["idle"])
        for state in RunState:
            await brought_to(store, state, queue=f"of-{state}")
        await accepted(store, envelope(), envelope(delay=60))
        await accepted(foreign, envelope(), envelope(queue="theirs"))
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

    @pytest.mark.core
    async def test_wishes_tell_a_process_what_is_wanted_of_it(self, store: Store, twin: Store, foreign: Store) -> None:
        await twin.queues.set("a", is_paused=True, reason="maintenance")
        await twin.queues.set("b", concurrency=4)
        await foreign.queues.set("theirs", is_paused=True)
        mine, left, other = await taken(store), await taken(store), await taken(store, "worker-2")
        for claim in (mine, other):
            await twin.runs.cancel(claim.run_id, NASTY, "ann")
        look = await store.queues.poll(OWNER, [])
        assert dict(look.queues) == {
            "a": QueueInfo(name="a", is_paused=True, reason="maintenance"),
            "b": QueueInfo(name="b", concurrency=4),
        }
        assert dict(look.cancel) == {mine.run_id: NASTY}
        await store.runs.cancel(left.run_id, None, None)
        assert dict((await store.queues.poll(OWNER, [])).cancel) == {mine.run_id: NASTY, left.run_id: None}
        await end(store, mine)
        assert dict((await store.queues.poll(OWNER, [])).cancel) == {left.run_id: None}

    async def test_a_look_tells_what_its_queues_have(self, store: Store) -> None:
        queues = [QUEUE, "later", "empty"]
        await store.queues.declare([*queues, "other"])
        look = await store.queues.poll(OWNER, queues)
        assert (look.due, look.limited, look.sweeps) == ({}, set(), set())
        later, due, *_ = await accepted(
            store,
            envelope(queue="later", delay=3600),
            envelope(),
            envelope(delay=1800, priority=9),
            envelope(queue="other"),
        )
        look = await store.queues.poll(OWNER, queues)
        assert {queue: round(seconds / 600) for queue, seconds in look.due.items()} == {QUEUE: 0, "later": 6}
        [claim] = await take(store)
        assert claim.run_id == due
        await store.runs.cancel(later, None, None)
        await accepted(store, envelope(queue="other", expires_in=0))
        look = await store.queues.poll(OWNER, queues)
        assert ([*look.due], look.sweeps) == ([QUEUE], {"expiry", "reconcile"})

    async def test_others_are_noticed(self, store: Store, twin: Store) -> None:
        if store.url.startswith(mysql.BACKEND.schemes):
            pytest.skip("these servers tell nobody: workers look at their queues")
        noticed = asyncio.Event()
        async with store.listen(lambda _: noticed.set()):
            await asyncio.sleep(0.2)  # some are woken once to begin with
            noticed.clear()
            await accepted(twin, envelope())
            twin.notify("default")
            await asyncio.wait_for(noticed.wait(), 60)
        noticed.clear()
        await accepted(twin, envelope())
        twin.notify("default")
        await asyncio.sleep(0.1)
        assert not noticed.is_set()

    async def test_open_and_close_may_be_repeated(self, store: Store) -> None:
        await store.open()
        await accepted(store, envelope())
        await store.close()
        await store.close()

    async def test_the_address_shows_no_password(self, store: Store) -> None:
        assert store.url
        assert "password" not in store.url

    async def test_workers_tell_what_they_serve(self, store: Store, twin: Store) -> None:
        await store.workers.register(worker())
        metadata = WorkerMetadata(
            jobs={JOB: 3, "suite:new": 1}, queues={"q": 1}, unavailable_queues={"q": "no connection"}
        )
        await store.workers.update_metadata(OWNER, metadata)
        assert [one.metadata for one in await twin.workers.list()] == [metadata]
