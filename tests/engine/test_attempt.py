"""An attempt's clocks, its response to cancellation, and its settlement."""

from __future__ import annotations

import asyncio
from contextvars import Context, ContextVar
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from actorjobs._engine.attempt import RunningAttempt, Slot
from actorjobs._engine.handler_call import CallState, Location
from actorjobs._engine.occupant import SlotLoan
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.handler.context import Signal
from actorjobs._model.claims import Settlement
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult, Suspension, decide
from actorjobs._model.run import CancelReason, ErrorInfo, Outcome, new_traceparent
from tests.store.conformance.support import JOB, row_to_claim
from tests.support.engine import Engine, RecordingSupervisor, new_context

SUCCESS = AttemptResult(outcome=Outcome.SUCCEEDED)
CONFIRMED = AttemptResult(outcome=Outcome.SUCCEEDED, value=Encoded('"confirmed"'))

current_span = ContextVar("current_span", default="none")


def new_attempt(engine: Engine, *, span: Any = None, **fields: Any) -> RunningAttempt:
    claim = row_to_claim("a", **fields)
    clock = engine.clock
    attempt = RunningAttempt(claim=claim, slot=Slot("actor"), span=span, claimed_at=clock.monotonic(), clock=clock)
    attempt.ctx = new_context()
    return attempt


def configure(engine: Engine, attempt: RunningAttempt, *, isolated: bool = False, **options: Any) -> None:
    default = options.pop("default_on_lease_loss", "cancel")
    definition = replace(engine.services.registry.jobs[JOB], **options)
    attempt.configure(definition, isolated=isolated, on_lease_loss=default)


async def start_attempt(engine: Engine, **fields: Any) -> RunningAttempt:
    engine.behaviors["a"] = engine.ignore_cancellation
    await engine.start_pool()
    await engine.enqueue("a", **fields)
    return engine.executor.running["a"]


async def returning(result: CallResult) -> CallResult:
    return result


def test_nested_loans_lend_one_slot_until_the_attempt_has_finished() -> None:
    lent: list[int] = []
    loan = SlotLoan(lent.append)
    with loan:
        with loan:
            assert lent == [1]
        assert lent == [1]
    assert lent == [1, -1]
    loan.is_finished = True
    with loan:
        pass
    assert lent == [1, -1]


@pytest.mark.parametrize(
    ("isolated", "is_async", "location"),
    [(True, True, Location.PROCESS), (False, True, Location.LOOP), (False, False, Location.THREAD)],
)
async def test_location_follows_the_runner_and_the_handler(
    engine: Engine, isolated: bool, is_async: bool, location: Location
) -> None:
    attempt = new_attempt(engine)
    configure(engine, attempt, isolated=isolated, is_async=is_async)
    assert attempt.call.location is location


async def test_deadline_counts_from_the_claim_unless_the_job_is_durable(engine: Engine) -> None:
    attempt = new_attempt(engine, timeout=30, claimed_at=engine.clock.now())
    configure(engine, attempt, is_durable=True)
    assert attempt.deadline is None
    configure(engine, attempt, timeout=10)
    assert attempt.deadline == engine.clock.now() + timedelta(seconds=30)


async def test_time_follows_the_clock_of_the_store(engine: Engine) -> None:
    claimed_at = engine.clock.now() + timedelta(hours=1)
    attempt = new_attempt(engine, claimed_at=claimed_at, inserted_at=engine.clock.now())
    assert (attempt.retrying_since, attempt.deadline_start) == (claimed_at, engine.clock.now())
    await engine.clock.advance(3)
    assert (attempt.now(), attempt.seconds) == (claimed_at + timedelta(seconds=3), 3)


@pytest.mark.parametrize(
    ("default", "option", "survives"),
    [("cancel", None, False), ("continue", None, True), ("cancel", "continue", True), ("continue", "cancel", False)],
)
async def test_option_of_the_job_overrides_the_default_for_a_lost_lease(
    engine: Engine, default: str, option: str | None, survives: bool
) -> None:
    attempt = await start_attempt(engine)
    configure(engine, attempt, default_on_lease_loss=default, on_lease_loss=option)
    attempt.cancel(CancelReason.LOST)
    attempt.cancel(CancelReason.SHUTDOWN)
    assert attempt.ctx.cancel_reason is (CancelReason.SHUTDOWN if survives else CancelReason.LOST)


async def test_supervisor_handles_a_request_to_cancel_unless_it_is_forced(engine: Engine) -> None:
    attempt = await start_attempt(engine)
    supervisor = RecordingSupervisor(attempt.ctx)
    attempt.request_cancel(force=False)
    assert (supervisor.signals, attempt.ctx.cancel_reason) == ([Signal.CANCEL], None)
    attempt.request_cancel(force=True)
    assert attempt.ctx.cancel_reason is CancelReason.CANCELED


@pytest.mark.parametrize(("force", "state"), [(False, CallState.HELD), (True, CallState.ABANDONED)])
async def test_only_a_forced_cancellation_frees_the_key_of_a_stuck_handler(
    engine: Engine, force: bool, state: CallState
) -> None:
    attempt = await start_attempt(engine, partition_key="exclusive")
    attempt.request_cancel(force=force)
    await engine.clock.advance(5)
    assert attempt.call.state is state


async def test_handler_that_commits_its_own_success_is_confirmed_unless_it_raises(engine: Engine) -> None:
    error = ValueError()
    for returned, expected in ((SUCCESS, CONFIRMED), (error, error)):
        attempt = new_attempt(engine)
        assert (attempt.is_completing, attempt.survives_lease) == (False, False)
        attempt.complete(lambda: returning(CONFIRMED))
        assert (attempt.is_completing, attempt.survives_lease) == (True, True)
        assert await attempt.run(returning(returned), Context()) == expected


async def test_supervisor_has_the_last_word_and_keeps_its_context(engine: Engine) -> None:
    attempt = new_attempt(engine)
    vars(RecordingSupervisor(attempt.ctx))["conclude"] = lambda _result: CONFIRMED
    assert await attempt.run(returning(ValueError()), Context()) == CONFIRMED
    attempt.break_cycles()
    assert attempt.ctx.run_id == "run"


async def test_attempt_whose_handler_never_started_can_be_cleaned_up(engine: Engine) -> None:
    attempt = new_attempt(engine)
    attempt.break_cycles()
    assert attempt.ctx.run_id == "run"


async def test_abandoned_handler_still_counts_as_executing_after_its_settlement(engine: Engine) -> None:
    attempt = await start_attempt(engine, timeout=1)
    await engine.clock.advance(7)
    assert (engine.outcomes, attempt.call.is_executing) == ([("a", "timed_out")], True)


async def test_trace_comes_from_the_span_or_the_run_or_is_new(engine: Engine) -> None:
    of_span, of_run, of_retry = (new_traceparent() for _ in range(3))
    assert new_attempt(engine, span=SimpleNamespace(traceparent=of_span), traceparent=of_run).traceparent == of_span
    assert new_attempt(engine, span=SimpleNamespace(traceparent=None), traceparent=of_run).traceparent == of_run
    assert new_attempt(engine, traceparent=of_run, root_traceparent=of_retry).traceparent == of_retry
    assert len(new_attempt(engine).traceparent) == len(of_run)


async def test_child_process_restarts_the_start_time_and_the_timeout(engine: Engine) -> None:
    attempt = new_attempt(engine, timeout=10)
    configure(engine, attempt, isolated=True)
    running = asyncio.create_task(attempt.run(asyncio.Event().wait(), Context()))
    await engine.clock.advance(3)
    attempt.child_started()
    await engine.clock.advance(10)
    assert (running.done(), attempt.ctx.cancel_reason) == (True, CancelReason.TIMEOUT)
    assert (await attempt.settlement(SUCCESS)).started_after == 3


async def test_settlement_records_the_final_result_with_the_current_counters(engine: Engine) -> None:
    async def work() -> CallResult:
        engine.clock.skip(3)
        return AttemptResult(outcome=Outcome.SUCCEEDED, value=Encoded(current_span.get()))

    async def fail_pending_write(result: AttemptResult) -> AttemptResult:
        return replace(failure, value=result.value)

    async def read_log(result: AttemptResult) -> str:
        return f"log of a {result.outcome} attempt"

    failure = AttemptResult(outcome=Outcome.FAILED, error=ErrorInfo(name="E", message=""), suspension=Suspension())
    span = SimpleNamespace(traceparent=new_traceparent(), enter=lambda context: context.run(current_span.set, "span"))
    attempt = new_attempt(engine, span=span, lost_attempts=2)
    attempt.counters = replace(attempt.claim, lost_attempts=0)
    attempt.recorded_timeout = 60
    attempt.before_settlement.append(fail_pending_write)
    attempt.read_log = read_log
    engine.clock.skip(2)
    result = await attempt.run(work(), Context())
    assert isinstance(result, AttemptResult)
    assert await attempt.settlement(result) == Settlement(
        claim=attempt.claim,
        outcome=Outcome.FAILED,
        decision=decide(attempt.counters, failure),
        timeout=60,
        suspension=Suspension(),
        result=Encoded("span"),
        error=failure.error,
        actor="actor",
        started_after=2,
        seconds=5,
        traceparent=span.traceparent,
        log="log of a failed attempt",
    )
