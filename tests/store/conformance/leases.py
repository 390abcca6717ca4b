"""Leases: who works, who died, and whose runs are lost with them."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from datetime import timedelta

import pytest

from actorjobs._model.claims import Claim
from actorjobs._model.run import Outcome, RunState
from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs._worker.maintenance.rescue import lost_settlement
from tests.store.conformance.support import (
    NASTY,
    OWNER,
    StoreSetting,
    Travel,
    accepted,
    end,
    ending,
    envelope,
    noted,
    settle,
    take,
    taken,
    worker,
)


class Owning(StoreSetting):
    async def test_a_worker_that_joins_is_listed(self, store: Store, twin: Store, foreign: Store, clock: Clock) -> None:
        joined = await store.workers.register(
            worker(host=NASTY, boot_id="b" * 36, pid=2**31 - 1, lock_path=f"/tmp/{NASTY}")
        )
        assert abs(joined - clock.now()) < timedelta(0 if clock.is_virtual else 1, 1)
        [listed] = await twin.workers.list()
        assert listed == worker(
            host=NASTY,
            boot_id="b" * 36,
            pid=2**31 - 1,
            lock_path=f"/tmp/{NASTY}",
            started_at=joined,
            last_heartbeat_at=joined,
        )
        assert await foreign.workers.list() == []

    async def test_workers_are_listed_by_age(self, store: Store, travel: Travel) -> None:
        for owner in ("c", "a", "b"):
            await store.workers.register(worker(owner))
            await travel(1)
        assert [one.id for one in await store.workers.list()] == ["c", "a", "b"]

    @pytest.mark.core
    async def test_a_beat_renews_the_lease(self, store: Store, travel: Travel, clock: Clock) -> None:
        joined = await store.workers.register(worker())
        await travel(5)
        assert await store.workers.heartbeat(OWNER) == 0
        [listed] = await store.workers.list()
        assert (listed.started_at, listed.last_heartbeat_at, listed.loop_lag) == (joined, clock.now(), 0)

    async def test_a_beat_tells_how_late_the_event_loop_was(self, store: Store) -> None:
        await store.workers.register(worker())
        for lag in (1.25, 0.0):
            await store.workers.heartbeat(OWNER, loop_lag=lag)
            assert [one.loop_lag for one in await store.workers.list()] == [lag]

    async def test_nobody_beats_for_a_stranger(self, store: Store) -> None:
        assert await store.workers.heartbeat("nobody") is None
        assert await store.workers.list() == []

    async def test_a_worker_that_leaves_is_gone(self, store: Store) -> None:
        await store.workers.register(worker())
        await store.workers.register(worker("worker-2"))
        await store.workers.unregister(OWNER)
        await store.workers.unregister("nobody")
        assert [one.id for one in await store.workers.list()] == ["worker-2"]
        assert await store.workers.heartbeat(OWNER) is None

    async def test_every_beat_is_another_one_even_if_the_clock_stands_still(self, store: Store) -> None:
        await store.workers.register(worker())
        beats = [(await store.workers.list())[0].last_heartbeat_at]
        for _ in range(4):
            await store.workers.heartbeat(OWNER)
            beats.append((await store.workers.list())[0].last_heartbeat_at)
        assert all(before != after for before, after in itertools.pairwise(beats))

    @pytest.mark.core
    async def test_who_has_not_beaten_since_is_declared_dead_once(self, store: Store, twin: Store) -> None:
        for owner in ("silent", "beating", "also-silent", "not-asked-for"):
            await store.workers.register(worker(owner))
        seen = [one for one in await twin.workers.list() if one.id != "not-asked-for"]
        await store.workers.heartbeat("beating")
        assert list(await twin.workers.declare_dead(seen)) == ["also-silent", "silent"]
        assert list(await store.workers.declare_dead(seen)) == []
        assert list(await store.workers.declare_dead([])) == []
        assert {one.id: one.is_dead for one in await store.workers.list()} == {
            "silent": True,
            "beating": False,
            "also-silent": True,
            "not-asked-for": False,
        }

    async def test_the_oldest_living_workers_know_that(self, store: Store, foreign: Store, travel: Travel) -> None:
        await foreign.workers.register(worker("theirs"))
        for owner in "edcba":
            await store.workers.register(worker(owner))
            await travel(1)

        async def rank(owners: str) -> list[int | None]:
            return [await store.workers.heartbeat(owner) for owner in owners]

        assert await rank("edcba") == [0, 1, 2, 3, 3]
        await store.workers.heartbeat("d", loop_lag=60)
        assert await rank("ecba") == [0, 1, 2, 3]
        await store.workers.declare_dead([one for one in await store.workers.list() if one.id == "e"])
        assert await rank("ecba") == [None, 0, 1, 2]
        await travel(30)
        assert await rank("abc") == [0, 0, 0]

    async def test_the_dead_do_not_beat_again(self, store: Store) -> None:
        await store.workers.register(worker())
        await store.workers.declare_dead(await store.workers.list())
        assert await store.workers.heartbeat(OWNER) is None
        assert [one.is_dead for one in await store.workers.list()] == [True]

    async def test_another_namespaces_workers_are_not_ours_to_declare(self, store: Store, foreign: Store) -> None:
        await foreign.workers.register(worker("theirs"))
        assert list(await store.workers.declare_dead([*await foreign.workers.list(), worker("nobody")])) == []
        assert await foreign.workers.heartbeat("theirs") is not None

    async def test_two_that_declare_at_once_declare_once(self, store: Store, twin: Store) -> None:
        for number in range(10):
            await store.workers.register(worker(f"worker-{number}"))
        seen = await store.workers.list()
        declared = await asyncio.gather(*(one.workers.declare_dead(seen) for one in (store, twin, store, twin)))
        assert sorted(owner for owners in declared for owner in owners) == sorted(f"worker-{n}" for n in range(10))

    async def test_the_dead_are_forgotten_after_a_while_unless_they_still_own_runs(
        self, store: Store, travel: Travel
    ) -> None:
        await taken(store, "owner-of-a-run")
        for owner in ("owner-of-a-run", "owner-of-nothing"):
            await store.workers.register(worker(owner))
        await store.workers.declare_dead(await store.workers.list())
        await store.workers.register(worker("alive"))
        await travel(86400 * 0.9)
        await store.retention.purge({}, 10)
        assert len(await store.workers.list()) == 3
        await travel(86400 * 0.2)
        await store.retention.purge({}, 10)
        assert {one.id for one in await store.workers.list()} == {"owner-of-a-run", "alive"}

    async def test_blame_is_shown(self, store: Store, twin: Store) -> None:
        await store.workers.register(worker())
        await store.workers.register(worker("worker-2"))
        claim = await taken(store)
        await store.workers.set_blocking_run(OWNER, claim.run_id)
        await store.workers.set_blocking_run("nobody", claim.run_id)
        assert {one.id: one.blocking_run_id for one in await twin.workers.list()} == {
            OWNER: claim.run_id,
            "worker-2": None,
        }

    # lost runs

    @pytest.mark.core
    async def test_runs_of_the_dead_are_lost(self, store: Store, twin: Store, foreign: Store) -> None:
        await store.workers.register(worker())
        await store.workers.register(worker("worker-2"))
        await foreign.workers.register(worker("theirs"))
        lost = await taken(store, max_attempts=3)
        await taken(store, "worker-2")
        await taken(foreign, "theirs")
        finished = await taken(store)
        await end(store, finished)
        assert list(await twin.attempts.lost(10)) == []
        await store.workers.declare_dead([one for one in await store.workers.list() if one.id == OWNER])
        assert list(await twin.attempts.lost(10)) == [replace(lost, payload="null")]

    async def test_runs_of_those_who_left_are_lost(self, store: Store) -> None:
        await store.workers.register(worker())
        claim = await taken(store)
        await store.workers.unregister(OWNER)
        assert [run.fence for run in await store.attempts.lost(10)] == [claim.fence]

    async def test_runs_of_those_who_never_joined_are_lost(self, store: Store) -> None:
        claim = await taken(store, "unheard-of")
        assert [run.fence for run in await store.attempts.lost(10)] == [claim.fence]

    async def test_the_oldest_claims_come_first(self, store: Store, travel: Travel) -> None:
        claims: list[Claim] = []
        for number in (3, 1, 2):
            claims.append(await taken(store, f"worker-{number}"))
            await travel(1)
        assert [run.fence for run in await store.attempts.lost(2)] == [claim.fence for claim in claims[:2]]
        assert len(await store.attempts.lost(10)) == 3

    async def test_a_lost_run_has_the_figures_that_decide(self, store: Store) -> None:
        await accepted(store, envelope(max_attempts=7, queue="q"))
        for outcome in (Outcome.FAILED, Outcome.LOST):
            [claim] = await take(store, queue="q")
            await end(store, claim, outcome)
        [claim] = await take(store, queue="q")
        assert list(await store.attempts.lost(10)) == [replace(claim, payload="null")]
        assert (claim.failures, claim.lost_attempts, claim.max_attempts) == (1, 1, 7)

    @pytest.mark.core
    async def test_two_that_rescue_at_once_rescue_once(self, store: Store, twin: Store) -> None:
        claims = [await taken(store, "gone") for _ in range(8)]

        async def rescue(one: Store) -> list[RunState | None]:
            return list(await settle(one, *map(lost_settlement, await one.attempts.lost(100))))

        answers = await asyncio.gather(*(rescue(one) for one in (store, twin, store, twin)))
        assert {state for states in answers for state in states} == {RunState.RETRYING}
        for claim in claims:
            run = await store.runs.get(claim.run_id)
            assert (run.state, run.lost_attempts, run.attempt) == (RunState.RETRYING, 1, 1)
            assert len(await store.runs.attempts(claim.run_id)) == 1
        assert list(await store.attempts.lost(100)) == []

    @pytest.mark.core
    async def test_a_zombie_is_refused_after_its_rescue(self, store: Store, twin: Store) -> None:
        claim = await taken(store, "gone")
        await settle(twin, *map(lost_settlement, await twin.attempts.lost(100)))
        assert list(await settle(store, ending(claim))) == [None]
        assert not await noted(store, claim.fence, "progress", "{}")
        assert (await store.runs.get(claim.run_id)).state is RunState.RETRYING
