"""The timing and size of a fetcher's claims, and its recovery from a failed claim."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.fetcher import Load
from actorjobs._model.claims import ClaimRequest, PreviousAttempt, release_claim
from actorjobs._model.run import Outcome
from tests.store.conformance.support import JOB, OWNER, QUEUE, row_to_claim
from tests.support.engine import Engine, SettlingClock

MARGIN = 0.01
"""More than the time by which the notifier's timers are late on purpose."""


def new_load(**counters: Any) -> Load:
    load = Load(concurrency=4)
    vars(load).update({"ready": 4, **counters})
    return load


async def fail_claim(engine: Engine) -> None:
    engine.store.claim_errors.append(aj.StoreUnavailable("The connection was lost."))
    engine.notifier.wake(QUEUE)
    await engine.clock.settle()


@pytest.mark.parametrize(
    ("counters", "slots"),
    [
        pytest.param({}, 4, id="idle"),
        pytest.param({"busy": 3}, 1, id="busy"),
        pytest.param({"ready": 2}, 2, id="actors still starting"),
        pytest.param({"ready": 6}, 4, id="actors still retiring"),
        pytest.param({"ready": 6, "lent": 1, "busy": 4}, 1, id="lent slot"),
        pytest.param({"settling": 4}, 4, id="as many settlements as actors"),
        pytest.param({"settling": 7}, 1, id="more settlements than actors"),
        pytest.param({"average_seconds": 0.05}, 4, id="slow runs"),
        pytest.param({"average_seconds": 0.049, "ready": 3}, 6, id="short runs"),
        pytest.param({"average_seconds": 0.004}, 28, id="very short runs"),
        pytest.param({"average_seconds": 0.004, "concurrency": 20, "ready": 20}, 80, id="very short, medium pool"),
        pytest.param({"average_seconds": 0.004, "concurrency": 100, "ready": 100}, 200, id="very short, large pool"),
        pytest.param({"average_seconds": 0.005, "has_expensive_claims": True}, 8, id="short and expensive"),
        pytest.param({"average_seconds": 0.004, "has_expensive_claims": True}, 28, id="very short and expensive"),
    ],
)
async def test_free_slots_include_prefetching_and_backpressure(counters: dict[str, Any], slots: int) -> None:
    free_slots = asyncio.create_task(new_load(**counters).free_slots())
    await asyncio.sleep(0)
    assert free_slots.result() == slots


@pytest.mark.parametrize(
    ("name", "value"), [("busy", 4), ("settling", 8), ("is_paused", True), ("is_paused_for_candidate", True)]
)
async def test_full_or_paused_pool_has_no_slots_until_its_load_changes(name: str, value: int) -> None:
    clock = SettlingClock()
    load = new_load(**{name: value})
    load.changed.set()
    free_slots = asyncio.create_task(load.free_slots())
    await clock.settle()
    assert not free_slots.done()
    setattr(load, name, 0)
    load.changed.set()
    await clock.settle()
    assert free_slots.result() == 4


def test_pool_is_full_once_its_own_and_its_lent_slots_are_busy() -> None:
    assert [new_load(busy=busy, lent=1).is_full for busy in (4, 5, 6)] == [False, True, True]


async def test_fetcher_claims_for_the_free_slots_and_then_waits_for_a_notification(engine: Engine) -> None:
    pool = await engine.start_pool(3)
    assert engine.store.requests == [ClaimRequest(queue=QUEUE, jobs={JOB: 1}, limit=3, include_next_due=True)]
    await engine.enqueue("a")
    assert [request.limit for request in engine.store.requests] == [3, 3, 2]
    assert engine.notifier.waits == [(None, True), (0, False), (None, True)]
    assert not pool.load.is_claiming


async def test_full_claim_is_followed_by_another_without_a_wait(engine: Engine) -> None:
    await engine.enqueue("a", "b")
    await engine.start_pool(1)
    await engine.end("a")
    assert engine.started == ["a", "b"]
    assert engine.notifier.waits == []


async def test_fetcher_claims_again_when_the_next_run_is_due(engine: Engine) -> None:
    engine.store.next_due = 0.5
    await engine.start_pool()
    assert engine.notifier.waits == [(0.5, True)]
    engine.store.due.append(row_to_claim("a"))
    await engine.clock.advance(0.5 - MARGIN)
    assert engine.started == []
    await engine.clock.advance(2 * MARGIN)
    assert engine.started == ["a"]


async def test_recent_poll_spares_the_query_for_the_next_due_time(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine.notifier, "has_recent_poll", lambda queue: queue == QUEUE)
    await engine.start_pool()
    assert [request.include_next_due for request in engine.store.requests] == [False]


async def test_prefetch_exceeds_its_limit_only_while_the_strategy_is_expensive(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.fetcher.MAX_DEEP_PREFETCH", 1)
    pool = await engine.start_pool()
    pool.load.average_seconds = 0.001
    for is_expensive in (True, False, False):
        engine.strategy.is_expensive = is_expensive
        engine.notifier.wake(QUEUE)
        await engine.clock.settle()
    assert [request.limit for request in engine.store.requests] == [1, 2, 7, 2]


async def test_postponed_runs_are_reported_only_until_the_next_claim(engine: Engine) -> None:
    pool = engine.build_pool()
    assert not pool.fetcher.is_postponed
    engine.store.is_postponed = True
    pool.start()
    await engine.clock.settle()
    assert pool.fetcher.is_postponed
    await fail_claim(engine)
    assert not pool.fetcher.is_postponed


async def test_nothing_is_claimed_without_a_lease(engine: Engine) -> None:
    engine.owner = None
    await engine.enqueue("a")
    await engine.start_pool()
    await engine.clock.advance(0.25 + MARGIN)
    assert engine.store.requests == []
    assert engine.notifier.waits == [(0.25, False)] * 2
    engine.owner = OWNER
    await engine.clock.advance(0.25 + MARGIN)
    assert engine.started == ["a"]


@pytest.mark.parametrize("error", [aj.StoreUnavailable("No."), LookupError("No.")])
async def test_failed_claim_is_reported_until_its_retry_succeeds(engine: Engine, error: Exception) -> None:
    engine.store.claim_errors.append(error)
    await engine.enqueue("a")
    pool = await engine.start_pool()
    assert pool.unavailable_reason == f"Cannot claim runs: {type(error).__name__}: No."
    assert engine.notifier.waits == [(1.0, False)]
    assert not pool.load.is_claiming
    await engine.clock.advance(1 + MARGIN)
    assert engine.started == ["a"]
    assert pool.unavailable_reason is None


async def test_failed_claim_releases_only_the_runs_that_never_reached_its_pool(engine: Engine) -> None:
    await engine.start_pool(4)
    follower = row_to_claim("follower")
    await engine.enqueue("running", followers=(follower,))
    await engine.enqueue("claimed again")
    orphans = [row_to_claim("orphan"), row_to_claim("claimed again", attempt=2)]
    engine.store.claimed = [
        *orphans,
        follower,
        row_to_claim("running"),
        row_to_claim("in another queue", queue="other"),
        row_to_claim("on another worker", owner="other"),
    ]
    await fail_claim(engine)
    await engine.clock.advance(1 + MARGIN)
    assert engine.store.released == [release_claim(claim) for claim in orphans]


async def test_orphans_are_searched_for_only_once_after_a_failed_claim(engine: Engine) -> None:
    engine.store.claimed = [row_to_claim("orphan")]
    await engine.start_pool(4)
    assert engine.store.released == []
    await fail_claim(engine)
    await engine.enqueue("a")
    await engine.enqueue("b")
    assert len(engine.store.released) == 1


async def test_failed_release_of_orphans_is_repeated(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_args: object, **_options: object) -> None:
        raise aj.StoreUnavailable("The connection was refused.")

    engine.store.claimed = [row_to_claim("orphan")]
    await engine.start_pool()
    await fail_claim(engine)
    with monkeypatch.context() as outage:
        outage.setattr(engine.store, "settle", refuse)
        await engine.clock.advance(1 + MARGIN)
    await engine.clock.advance(1 + MARGIN)
    assert len(engine.store.released) == 1


async def test_run_that_is_settled_during_the_search_is_not_an_orphan(engine: Engine) -> None:
    await engine.start_pool(2)
    await engine.enqueue("a")
    engine.store.claimed = [row_to_claim("a")]
    await fail_claim(engine)
    engine.store.may_respond.clear()
    await engine.clock.advance(1 + MARGIN)
    await engine.end("a")
    engine.store.may_respond.set()
    await engine.clock.settle()
    assert engine.store.released == []


async def test_stopping_waits_for_the_claim_in_flight_and_passes_on_its_runs(engine: Engine) -> None:
    engine.store.may_respond.clear()
    await engine.enqueue("a")
    pool = await engine.start_pool(2)
    stopping = asyncio.create_task(pool.fetcher.stop())
    await engine.clock.settle()
    assert (stopping.done(), pool.load.is_claiming, pool.load.is_stopping) == (False, True, True)
    engine.store.may_respond.set()
    await engine.clock.settle()
    assert stopping.done()
    await engine.enqueue("b")
    assert engine.started == ["a"]


@pytest.mark.parametrize("state", ["drained", "full", "without a lease", "failing"])
async def test_stopping_interrupts_every_wait(engine: Engine, state: str) -> None:
    if state == "full":
        await engine.enqueue("a")
    elif state == "without a lease":
        engine.owner = None
    elif state == "failing":
        engine.store.claim_errors.append(LookupError())
    pool = await engine.start_pool()
    stopping = asyncio.create_task(pool.fetcher.stop())
    await engine.clock.settle()
    assert stopping.done()


async def test_backlog_delays_a_poison_candidate_by_only_five_seconds(engine: Engine) -> None:
    await engine.enqueue("a", "b", "c")
    await engine.enqueue("candidate", lost_attempts=2)
    await engine.start_pool()
    await engine.clock.advance(4.75)
    await engine.end("a")
    await engine.clock.advance(0.25)
    await engine.end("b")
    assert engine.started == ["a", "b", "candidate"]


async def test_candidates_that_need_no_isolation_are_claimed_in_a_row_despite_a_backlog(engine: Engine) -> None:
    engine.store.previous = PreviousAttempt(Outcome.SNOOZED, None, None)
    await engine.enqueue("a", "b", "c")
    await engine.enqueue("first", "second", lost_attempts=2, attempt=4)
    await engine.start_pool()
    await engine.clock.advance(5)
    for run_id in ("a", "first", "second", "b"):
        await engine.end(run_id)
    assert engine.started == ["a", "first", "second", "b", "c"]
    assert [request.poison_candidates for request in engine.store.requests] == [False, True, True, True, False, False]


@pytest.mark.parametrize("is_main_request", [True, False])
async def test_only_an_empty_main_request_ends_the_checks_for_candidates(engine: Engine, is_main_request: bool) -> None:
    engine.strategy.is_main = is_main_request
    await engine.start_pool(4)
    await engine.enqueue("a")
    await engine.clock.advance(5)
    await engine.enqueue("b")
    has_checked = any(request.poison_candidates for request in engine.store.requests)
    assert has_checked is not is_main_request
