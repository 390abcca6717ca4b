"""The isolation of poison candidates, and the start of runs that have lost a worker."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.attempt import RunningAttempt, Slot
from actorjobs._engine.poison import record_progress
from actorjobs._engine.results import Results
from actorjobs._model.claims import Claim, ClaimRequest, PreviousAttempt
from actorjobs._model.run import Outcome
from tests.store.conformance.support import OWNER, QUEUE, row_to_claim
from tests.support.engine import Engine, new_claims

REQUEST = ClaimRequest(queue=QUEUE, jobs={}, limit=10)


async def enqueue_candidates(engine: Engine, *run_ids: str, **fields: Any) -> None:
    await engine.enqueue(*run_ids, lost_attempts=2, attempt=3, **fields)


async def start_waiting_candidate(engine: Engine) -> None:
    """Start a run in another queue, and claim a candidate that has to wait for it."""
    await engine.start_pool(4)
    await engine.start_pool(4, queue="other")
    await engine.enqueue("bystander", queue="other")
    await enqueue_candidates(engine, "candidate")
    assert engine.started == ["bystander"]


async def test_candidate_runs_alone_in_its_process(engine: Engine) -> None:
    await start_waiting_candidate(engine)
    await engine.enqueue("later", queue="other")
    assert engine.store.recorded_starts == []
    await engine.end("bystander")
    assert engine.started == ["bystander", "candidate"]
    assert engine.store.recorded_starts == ["candidate"]
    await engine.end("candidate")
    assert engine.started == ["bystander", "candidate", "later"]


async def test_candidate_waits_for_the_claim_of_another_pool(engine: Engine) -> None:
    async def claim_slowly(request: ClaimRequest, send: Any) -> Any:
        if request.queue == "other":
            await may_claim.wait()
        return await send(request)

    may_claim = asyncio.Event()
    vars(engine.strategy)["claim"] = claim_slowly
    await engine.start_pool(4)
    await engine.start_pool(queue="other")
    await enqueue_candidates(engine, "candidate")
    started_early = list(engine.started)
    may_claim.set()
    await engine.clock.settle()
    assert (started_early, engine.started) == ([], ["candidate"])


async def test_ordinary_runs_get_a_turn_between_two_candidates(engine: Engine) -> None:
    await engine.start_pool(4)
    await enqueue_candidates(engine, "first", "second")
    await engine.end("first")
    await engine.clock.advance(0.125)
    assert engine.started == ["first"]
    await engine.clock.advance(0.125)
    assert engine.started == ["first", "second"]


async def test_concurrent_claims_admit_only_one_candidate(engine: Engine) -> None:
    engine.store.due_candidates = new_claims("first", "second")
    admitted, refused = await asyncio.gather(*(engine.candidates.claim(REQUEST, OWNER) for _ in range(2)))
    assert admitted is not None
    assert ([claim.run_id for claim in admitted.claims], refused) == (["first"], None)


@pytest.mark.parametrize("outcome", [Outcome.LOST, Outcome.INTERRUPTED, Outcome.FAILED, Outcome.SNOOZED])
async def test_candidate_is_not_isolated_after_an_attempt_without_a_crash(engine: Engine, outcome: Outcome) -> None:
    load = engine.build_pool().load
    engine.store.previous = PreviousAttempt(outcome, None, None)
    engine.store.due_candidates = new_claims("candidate", attempt=4)
    assert await engine.candidates.claim(REQUEST, OWNER) is not None
    is_isolated = outcome in (Outcome.LOST, Outcome.INTERRUPTED)
    assert load.is_paused_for_candidate is is_isolated
    assert engine.notifier.woken == ([] if is_isolated else [None])


async def test_wait_ends_once_another_handler_has_run_for_thirty_seconds(engine: Engine) -> None:
    await engine.start_pool(4)
    await engine.enqueue("bystander")
    await engine.clock.advance(20)
    await enqueue_candidates(engine, "candidate")
    await engine.clock.advance(9.75)
    assert engine.started == ["bystander"]
    await engine.clock.advance(0.25)
    assert engine.started == ["bystander", "candidate"]


async def test_wait_ends_after_thirty_seconds_and_does_not_count_toward_the_timeout(engine: Engine) -> None:
    await engine.start_pool(4)
    engine.build_pool(queue="other").load.settling = 1
    claimed_at = engine.clock.now()
    await enqueue_candidates(engine, "candidate", timeout=5, claimed_at=claimed_at)
    await engine.clock.advance(29.75)
    assert engine.started == []
    await engine.clock.advance(0.25)
    assert engine.contexts["candidate"].deadline == claimed_at + timedelta(seconds=35)


async def test_claims_resume_after_the_candidate_has_been_alone_for_thirty_seconds(engine: Engine) -> None:
    await engine.start_pool(4)
    await enqueue_candidates(engine, "first", "second")
    await engine.clock.advance(10)
    await engine.end("first")
    await engine.clock.advance(0.25)
    await engine.enqueue("later")
    await engine.clock.advance(29.75)
    assert engine.started == ["first", "second"]
    await engine.clock.advance(0.25)
    assert engine.started == ["first", "second", "later"]


async def test_claims_resume_when_the_candidate_waits_for_another_run(engine: Engine) -> None:
    async def wait_for_child(ctx: aj.JobContext[Engine]) -> None:
        with Results(engine.services.store, engine.clock).waiting_for("child"):
            await engine.wait_for_end(ctx)

    engine.behaviors["candidate"] = wait_for_child
    await engine.start_pool(4)
    await enqueue_candidates(engine, "candidate")
    await engine.enqueue("child")
    assert engine.started == ["candidate", "child"]


@pytest.mark.parametrize("force", [False, True])
async def test_canceled_candidate_is_released_without_waiting(engine: Engine, force: bool) -> None:
    await start_waiting_candidate(engine)
    engine.executor.request_cancel("candidate", force=force)
    await engine.clock.settle()
    assert (engine.outcomes, engine.store.recorded_starts) == ([("candidate", "interrupted")], [])


async def test_shutdown_releases_a_waiting_candidate(engine: Engine) -> None:
    pool = await engine.start_pool(4)
    await engine.enqueue("bystander")
    await enqueue_candidates(engine, "candidate")
    await pool.fetcher.stop()
    await engine.clock.settle()
    assert (engine.outcomes, engine.store.recorded_starts) == ([("candidate", "interrupted")], [])


async def test_start_is_recorded_only_after_a_loss_and_needs_no_isolation(engine: Engine) -> None:
    await engine.start_pool(4)
    await engine.enqueue("new")
    await engine.enqueue("lost once", lost_attempts=1)
    assert (engine.started, engine.store.recorded_starts) == (["new", "lost once"], ["lost once"])


@pytest.mark.parametrize("result", [False, aj.StoreUnavailable("The connection was refused.")], ids=["stale", "outage"])
async def test_run_is_released_if_its_start_is_not_recorded(engine: Engine, result: bool | Exception) -> None:
    engine.store.start_result = result
    await engine.start_pool()
    await engine.enqueue("a", lost_attempts=1)
    assert (engine.started, engine.outcomes) == ([], [("a", "interrupted")])


async def test_run_is_released_if_the_lease_ends_while_its_start_is_recorded(engine: Engine) -> None:
    async def record_start(_claim: Claim) -> bool:
        engine.owner = None
        return True

    vars(engine.store)["record_start"] = record_start
    await engine.start_pool()
    await engine.enqueue("a", lost_attempts=1)
    assert (engine.started, engine.outcomes) == ([], [("a", "interrupted")])


class Losses:
    """An attempt of a run with two losses, and the counts that its progress stores."""

    def __init__(self, forgiven: int = 0) -> None:
        claim = row_to_claim("a", lost_attempts=2, forgiven_losses=forgiven)
        self.attempt = RunningAttempt(claim=claim, slot=Slot("actor"), span=None, claimed_at=0, clock=aj.VirtualClock())
        self.stored: list[int] = []
        self.is_available = True

    async def set_losses(self, _claim: Claim, losses: int) -> None:
        if not self.is_available:
            raise aj.StoreUnavailable("The connection was refused.")
        self.stored.append(losses)

    async def record(self, source: str, *, is_new: bool) -> int:
        store: Any = SimpleNamespace(attempts=self)
        await record_progress(store, self.attempt, source, is_new=is_new)
        return self.attempt.counters.lost_attempts


async def test_losses_are_reset_for_as_long_as_any_source_shows_new_progress() -> None:
    losses = Losses()
    assert await losses.record("checkpoint", is_new=False) == 2
    assert await losses.record("checkpoint", is_new=True) == 0
    assert await losses.record("step", is_new=True) == 0
    assert await losses.record("step", is_new=False) == 0
    assert await losses.record("checkpoint", is_new=False) == 2
    assert losses.stored == [0, 2]


@pytest.mark.parametrize(("forgiven", "remaining"), [(17, 0), (18, 2)])
async def test_progress_forgives_a_limited_number_of_losses(forgiven: int, remaining: int) -> None:
    assert await Losses(forgiven).record("step", is_new=True) == remaining


async def test_reset_that_fails_is_repeated_by_the_next_progress() -> None:
    losses = Losses()
    losses.is_available = False
    assert await losses.record("step", is_new=True) == 2
    losses.is_available = True
    assert await losses.record("step", is_new=True) == 0
