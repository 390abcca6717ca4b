"""Conformance tests for worker leases and lost runs."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from actorjobs._model.claims import Claim
from actorjobs._model.encoded import EncodedPayload
from actorjobs._model.run import Outcome, RunState
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from actorjobs._worker.maintenance.rescue import lost_settlement
from tests.store.conformance.support import (
    NASTY,
    OWNER,
    StoreFixtures,
    Travel,
    build_settlement,
    claim_new_run,
    end,
    envelope,
    insert_runs,
    save_update,
    settle,
    take,
    worker,
)


class Leasing(StoreFixtures):
    async def test_corrupt_metadata_keeps_its_valid_fields(self, store: Store) -> None:
        await store.workers.register(worker())
        corrupt: dict[str, Any] = {"schedules": None, "version": [], "jobs": {"a": "new"}}
        await store.workers.update_metadata(OWNER, WorkerMetadata(connections=3, **corrupt))
        assert [info.metadata for info in await store.workers.list()] == [WorkerMetadata(connections=3)]

    async def test_registered_worker_is_listed(self, store: Store, peer: Store, foreign: Store, clock: Clock) -> None:
        registered_at = await store.workers.register(
            worker(host=NASTY, boot_id="b" * 36, pid=2**31 - 1, lock_path=f"/tmp/{NASTY}")
        )
        assert abs(registered_at - clock.now()) < timedelta(0 if clock.is_virtual else 1, 1)
        [listed] = await peer.workers.list()
        assert listed == worker(
            host=NASTY,
            boot_id="b" * 36,
            pid=2**31 - 1,
            lock_path=f"/tmp/{NASTY}",
            started_at=registered_at,
            last_heartbeat_at=registered_at,
        )
        assert await foreign.workers.list() == []

    async def test_workers_are_listed_by_age(self, store: Store, travel: Travel) -> None:
        for owner in ("c", "a", "b"):
            await store.workers.register(worker(owner))
            await travel(1)
        assert [info.id for info in await store.workers.list()] == ["c", "a", "b"]

    @pytest.mark.quick_everywhere
    async def test_heartbeat_renews_lease(self, store: Store, travel: Travel, clock: Clock) -> None:
        registered_at = await store.workers.register(worker())
        await travel(5)
        assert await store.workers.heartbeat(OWNER) == 0
        [listed] = await store.workers.list()
        assert (listed.started_at, listed.last_heartbeat_at, listed.loop_lag) == (registered_at, clock.now(), 0)

    async def test_heartbeat_records_event_loop_lag(self, store: Store) -> None:
        await store.workers.register(worker())
        for lag in (1.25, 0.0):
            await store.workers.heartbeat(OWNER, loop_lag=lag)
            assert [info.loop_lag for info in await store.workers.list()] == [lag]

    async def test_heartbeat_of_unknown_worker_is_rejected(self, store: Store) -> None:
        assert await store.workers.heartbeat("unknown") is None
        assert await store.workers.list() == []

    async def test_unregistered_worker_is_removed(self, store: Store) -> None:
        await store.workers.register(worker())
        await store.workers.register(worker("worker-2"))
        await store.workers.unregister(OWNER)
        await store.workers.unregister("unknown")
        assert [info.id for info in await store.workers.list()] == ["worker-2"]
        assert await store.workers.heartbeat(OWNER) is None

    async def test_heartbeat_time_changes_even_if_clock_does_not(self, store: Store) -> None:
        await store.workers.register(worker())
        heartbeats = [(await store.workers.list())[0].last_heartbeat_at]
        for _ in range(4):
            await store.workers.heartbeat(OWNER)
            heartbeats.append((await store.workers.list())[0].last_heartbeat_at)
        assert all(before != after for before, after in itertools.pairwise(heartbeats))

    @pytest.mark.quick_everywhere
    async def test_worker_without_new_heartbeat_is_declared_dead_once(self, store: Store, peer: Store) -> None:
        for owner in ("silent", "beating", "also-silent", "not-checked"):
            await store.workers.register(worker(owner))
        seen = [info for info in await peer.workers.list() if info.id != "not-checked"]
        await store.workers.heartbeat("beating")
        assert list(await peer.workers.declare_dead(seen)) == ["also-silent", "silent"]
        assert list(await store.workers.declare_dead(seen)) == []
        assert list(await store.workers.declare_dead([])) == []
        assert {info.id: info.is_dead for info in await store.workers.list()} == {
            "silent": True,
            "beating": False,
            "also-silent": True,
            "not-checked": False,
        }

    async def test_heartbeat_ranks_oldest_active_workers(self, store: Store, foreign: Store, travel: Travel) -> None:
        await foreign.workers.register(worker("theirs"))
        for owner in "edcba":
            await store.workers.register(worker(owner))
            await travel(1)

        async def rank(owners: str) -> list[int | None]:
            return [await store.workers.heartbeat(owner) for owner in owners]

        assert await rank("edcba") == [0, 1, 2, 3, 3]
        await store.workers.heartbeat("d", loop_lag=60)
        assert await rank("ecba") == [0, 1, 2, 3]
        await store.workers.declare_dead([info for info in await store.workers.list() if info.id == "e"])
        assert await rank("ecba") == [None, 0, 1, 2]
        await travel(30)
        assert await rank("abc") == [0, 0, 0]

    async def test_heartbeat_of_dead_worker_is_rejected(self, store: Store) -> None:
        await store.workers.register(worker())
        await store.workers.declare_dead(await store.workers.list())
        assert await store.workers.heartbeat(OWNER) is None
        assert [info.is_dead for info in await store.workers.list()] == [True]

    async def test_cannot_declare_workers_of_another_namespace_dead(self, store: Store, foreign: Store) -> None:
        await foreign.workers.register(worker("theirs"))
        assert list(await store.workers.declare_dead([*await foreign.workers.list(), worker("unknown")])) == []
        assert await foreign.workers.heartbeat("theirs") is not None

    async def test_concurrent_calls_declare_each_worker_dead_once(self, store: Store, peer: Store) -> None:
        for number in range(10):
            await store.workers.register(worker(f"worker-{number}"))
        seen = await store.workers.list()
        declared = await asyncio.gather(*(client.workers.declare_dead(seen) for client in (store, peer, store, peer)))
        assert sorted(owner for owners in declared for owner in owners) == sorted(f"worker-{n}" for n in range(10))

    async def test_dead_workers_are_purged_unless_they_own_runs(self, store: Store, travel: Travel) -> None:
        await claim_new_run(store, "owner-of-a-run")
        for owner in ("owner-of-a-run", "owner-of-nothing"):
            await store.workers.register(worker(owner))
        await store.workers.declare_dead(await store.workers.list())
        await store.workers.register(worker("alive"))
        await travel(86400 * 0.9)
        await store.retention.purge({}, 10)
        assert len(await store.workers.list()) == 3
        await travel(86400 * 0.2)
        await store.retention.purge({}, 10)
        assert {info.id for info in await store.workers.list()} == {"owner-of-a-run", "alive"}

    async def test_blocking_run_is_listed(self, store: Store, peer: Store) -> None:
        await store.workers.register(worker())
        await store.workers.register(worker("worker-2"))
        claim = await claim_new_run(store)
        await store.workers.set_blocking_run(OWNER, claim.run_id)
        await store.workers.set_blocking_run("unknown", claim.run_id)
        assert {info.id: info.blocking_run_id for info in await peer.workers.list()} == {
            OWNER: claim.run_id,
            "worker-2": None,
        }

    # Lost runs

    @pytest.mark.quick_everywhere
    async def test_runs_of_dead_workers_are_lost(self, store: Store, peer: Store, foreign: Store) -> None:
        await store.workers.register(worker())
        await store.workers.register(worker("worker-2"))
        await foreign.workers.register(worker("theirs"))
        lost = await claim_new_run(store, max_attempts=3)
        await claim_new_run(store, "worker-2")
        await claim_new_run(foreign, "theirs")
        finished = await claim_new_run(store)
        await end(store, finished)
        assert list(await peer.attempts.lost(10)) == []
        await store.workers.declare_dead([info for info in await store.workers.list() if info.id == OWNER])
        assert list(await peer.attempts.lost(10)) == [replace(lost, payload=EncodedPayload("null"))]

    async def test_runs_of_unregistered_workers_are_lost(self, store: Store) -> None:
        await store.workers.register(worker())
        claim = await claim_new_run(store)
        await store.workers.unregister(OWNER)
        assert [run.fence for run in await store.attempts.lost(10)] == [claim.fence]

    async def test_runs_of_unknown_workers_are_lost(self, store: Store) -> None:
        claim = await claim_new_run(store, "unknown")
        assert [run.fence for run in await store.attempts.lost(10)] == [claim.fence]

    async def test_lost_runs_are_listed_oldest_first(self, store: Store, travel: Travel) -> None:
        claims: list[Claim] = []
        for number in (3, 1, 2):
            claims.append(await claim_new_run(store, f"worker-{number}"))
            await travel(1)
        assert [run.fence for run in await store.attempts.lost(2)] == [claim.fence for claim in claims[:2]]
        assert len(await store.attempts.lost(10)) == 3

    async def test_lost_run_includes_attempt_counters(self, store: Store) -> None:
        await insert_runs(store, envelope(max_attempts=7, queue="q"))
        for outcome in (Outcome.FAILED, Outcome.LOST):
            [claim] = await take(store, queue="q")
            await end(store, claim, outcome)
        [claim] = await take(store, queue="q")
        assert list(await store.attempts.lost(10)) == [replace(claim, payload=EncodedPayload("null"))]
        assert (claim.failures, claim.lost_attempts, claim.max_attempts) == (1, 1, 7)

    @pytest.mark.quick_everywhere
    async def test_concurrent_rescues_rescue_each_run_once(self, store: Store, peer: Store) -> None:
        claims = [await claim_new_run(store, "gone") for _ in range(8)]

        async def rescue(client: Store) -> list[RunState | None]:
            return list(await settle(client, *map(lost_settlement, await client.attempts.lost(100))))

        results = await asyncio.gather(*(rescue(client) for client in (store, peer, store, peer)))
        assert {state for states in results for state in states} == {RunState.RETRYING}
        for claim in claims:
            run = await store.runs.get(claim.run_id)
            assert (run.state, run.lost_attempts, run.attempt) == (RunState.RETRYING, 1, 1)
            assert len(await store.runs.attempts(claim.run_id)) == 1
        assert list(await store.attempts.lost(100)) == []

    @pytest.mark.quick_everywhere
    async def test_zombie_is_rejected_after_rescue(self, store: Store, peer: Store) -> None:
        claim = await claim_new_run(store, "gone")
        await settle(peer, *map(lost_settlement, await peer.attempts.lost(100)))
        assert list(await settle(store, build_settlement(claim))) == [None]
        assert not await save_update(store, claim.fence, "progress", "{}")
        assert (await store.runs.get(claim.run_id)).state is RunState.RETRYING
