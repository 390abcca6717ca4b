"""Claims in a queue in which many partitions wait for a limit."""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

import actorjobs as aj
from actorjobs._jobs.options.limits import Limit, Rule
from actorjobs._model.claims import Claim
from actorjobs._model.run import Outcome
from actorjobs._store.limits import finder
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs._support.pacing import get_pacing
from tests.store.conformance import OpenStore
from tests.store.conformance.features.limits import OTHER, insert_runs
from tests.store.conformance.support import end, envelope
from tests.store.conformance.support import insert_runs as insert_unpartitioned_runs
from tests.store.limits.support import claim_all, claim_ids, claim_once, for_customer, start_worker

DAY = 86_400
CUSTOMERS = [f"c{number:02}" for number in range(30)]
RATE = aj.Rate(1, per=20, by="customer", key="api")
BUDGET = aj.Rate(3, per=20, by="customer", key="api", cost="units")
MUTEX = aj.Concurrency(1, by="customer", key="api")
BREAKER = aj.Breaker(after=1, of=1, pause=20, by="customer", key="api")
WAITS: dict[str, Limit] = {
    "rate": RATE,
    "budget": BUDGET,
    "concurrency": MUTEX,
    "breaker": BREAKER,
    "handler's pause": MUTEX,
    "operator's pause": MUTEX,
}


@pytest.fixture
async def store(open_store: OpenStore, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> Store:
    """Open a store that has waitlists as in production, but from only a few partitions."""
    pacing = replace(get_pacing(clock), has_waitlists=True)
    monkeypatch.setattr("actorjobs._store.context.get_pacing", lambda _: pacing)
    monkeypatch.setattr(finder, "MIN_WAITING_PARTITIONS", 5)
    monkeypatch.setattr(finder, "MAX_PARTITIONS", 10)
    # The times in the tests' run IDs come from a counter, which drifts from the real clock in either direction.
    monkeypatch.setattr(finder, "COMMIT_SECONDS", DAY)
    monkeypatch.setattr(finder, "SLOW_COMMIT_SECONDS", DAY)
    return await open_store("default", clock)


async def fill(store: Store, peer: Store, wait: str, **queue: Any) -> tuple[list[Claim], list[str]]:
    """Start one run per customer and make a second wait. Return the claims and the waiting runs."""
    await start_worker(store, WAITS[wait], **queue)
    await start_worker(peer, WAITS[wait], owner="peer", **queue)
    await insert_runs(peer, *(for_customer(name, 2, tenant=name) for name in CUSTOMERS))
    started = sorted(await claim_all(peer, "peer"), key=lambda claim: claim.tenant or "")
    assert len(started) == len(CUSTOMERS)
    if wait != "concurrency":
        for claim in started:
            await end(peer, claim, Outcome.TIMED_OUT if wait == "breaker" else Outcome.SUCCEEDED)
    if wait == "breaker":
        await peer.cancellations.cancel_many([claim.run_id for claim in started], None, None)  # They would be retried.
    if wait == "handler's pause":
        await peer.limits.pause([(f"api={name}", 20) for name in CUSTOMERS])
    if wait == "operator's pause":
        await override(store, peer, "api", Rule(is_paused=True))
    waiting = await insert_runs(peer, *(for_customer(name, 2, tenant=name) for name in CUSTOMERS))
    for _ in range(3):
        assert await claim_all(store) == []
    return started, waiting


async def override(store: Store, peer: Store, key: str, rule: Rule) -> None:
    """Set an override in another process, and apply it as a poll does."""
    await peer.limits.set(key, lambda _: rule)
    store.limits.partitions.settings = await store.limits.overrides()


@pytest.mark.slow_variants
@pytest.mark.parametrize("fair_by", [None, "tenant"])
@pytest.mark.parametrize("wait", WAITS)
async def test_unrelated_run_reads_no_waiting_partition_or_key(
    store: Store, peer: Store, monkeypatch: pytest.MonkeyPatch, wait: str, fair_by: str | None
) -> None:
    await fill(store, peer, wait, fair_by=fair_by)
    reads: list[str] = []
    sql = type(store._context.dialect.partition_sql)
    lock_keys = sql.lock_keys

    def record_keys(self: Any, connection: Any, namespace: str, keys: Collection[str]) -> Any:
        reads.extend(keys)
        return lock_keys(self, connection, namespace, keys)

    monkeypatch.setattr(sql, "lock_keys", record_keys)
    monkeypatch.setattr(sql, "find_partitions", lambda *_: pytest.fail("The claim listed the partitions."))
    unrelated = await insert_runs(peer, envelope(job=OTHER, tenant="c15"))
    assert await claim_ids(store) == unrelated
    assert await claim_ids(store) == []
    assert reads == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("wait", ["rate", "budget", "breaker", "handler's pause"])
async def test_waiting_runs_start_when_their_time_comes(
    store: Store, peer: Store, clock: VirtualClock, wait: str
) -> None:
    _, waiting = await fill(store, peer, wait)
    next_due = (await claim_once(store)).next_due
    # A run that costs too much is checked again sooner, in case it was canceled.
    assert next_due == (pytest.approx(1.65, abs=0.6) if wait == "budget" else pytest.approx(20, abs=0.1))
    await clock.advance(19)
    assert await claim_ids(store) == []
    await clock.advance(1.1)
    assert sorted(await claim_ids(store)) == sorted(waiting)


async def test_affordable_run_starts_soon_after_the_costly_run_ahead_is_canceled(
    store: Store, peer: Store, clock: VirtualClock
) -> None:
    _, waiting = await fill(store, peer, "budget")
    cheap = await insert_runs(peer, for_customer("c17", 1, tenant="c17"))
    assert await claim_ids(store) == []
    await peer.cancellations.cancel_many([waiting[17]], None, None)
    await clock.advance(3)
    assert await claim_ids(store) == cheap


async def test_waiting_run_starts_when_another_worker_frees_its_slot(store: Store, peer: Store) -> None:
    started, waiting = await fill(store, peer, "concurrency")
    await end(peer, started[17])
    assert await claim_ids(store) == [waiting[17]]


async def test_waiting_run_starts_when_the_probe_succeeds(store: Store, peer: Store, clock: VirtualClock) -> None:
    await fill(store, peer, "breaker")
    await clock.advance(20)
    waiting = await insert_runs(peer, *(for_customer(name) for name in CUSTOMERS))
    probes = {claim.tenant: claim for claim in await claim_all(peer, "peer")}
    assert await claim_ids(store) == []
    await end(peer, probes["c17"])
    assert await claim_ids(store) == [waiting[17]]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("wait", "rule"), [("rate", Rule(rate=(2, 20))), ("operator's pause", Rule(is_paused=False))])
async def test_waiting_run_starts_after_an_override(store: Store, peer: Store, wait: str, rule: Rule) -> None:
    _, waiting = await fill(store, peer, wait)
    await override(store, peer, "api=c17", rule)
    assert await claim_ids(store) == [waiting[17]]


@pytest.mark.slow_variants
@pytest.mark.parametrize("wait", ["breaker", "handler's pause"])
async def test_waiting_run_starts_after_a_resume_that_changes_no_override(store: Store, peer: Store, wait: str) -> None:
    _, waiting = await fill(store, peer, wait)
    for number in (17, 3):
        await peer.limits.set(f"api={CUSTOMERS[number]}", lambda rule: rule, resume=True)
        assert await claim_ids(store) == [waiting[number]]


async def test_first_run_of_a_new_customer_starts_at_once(store: Store, peer: Store) -> None:
    await fill(store, peer, "rate")
    new = await insert_runs(peer, for_customer("c17-new"))
    assert await claim_ids(store) == new


def create_old_id() -> str:
    return str(UUID(int=int((time.time() - 2 * DAY) * 1000) << 80))


async def test_old_run_starts_as_soon_as_it_is_placed(store: Store, peer: Store) -> None:
    await fill(store, peer, "rate")
    run = for_customer("c17-new", id=create_old_id())
    await insert_unpartitioned_runs(peer, run)
    assert await claim_ids(store) == [run.id]


async def test_sweep_finds_a_run_that_was_committed_late(store: Store, peer: Store, clock: VirtualClock) -> None:
    await fill(store, peer, "rate")
    late = await insert_runs(peer, for_customer("c17-new", id=create_old_id()))
    started: list[str] = []
    for _ in range(2):  # It is on the second page.
        await clock.advance(1)
        started += await claim_ids(store)
    assert started == late


async def test_runs_start_after_an_oversized_waitlist_is_discarded(
    store: Store, peer: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(finder, "MAX_KNOWN_PARTITIONS", 15)
    await fill(store, peer, "rate")
    late = await insert_runs(peer, for_customer("c17-new", id=create_old_id()))
    assert await claim_ids(store) == late
