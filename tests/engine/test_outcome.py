"""The classification of the errors that handlers raise."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.outcome import RetryBudget, classify, classify_each, classify_with_traceback
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.retry import UncountedFailure
from actorjobs._model.run import CancelReason, Outcome
from actorjobs.errors import AttemptCanceled, ContinueAsNew, PayloadInvalid, WorkerIncompatible

BUDGET = RetryBudget(
    retry=aj.Retry(5, aj.Custom(10, 20, 30), never=KeyError, max_elapsed=100),
    backoff_override=lambda _failures, _error: None,
    random=lambda: 0.5,
    failures=0,
    elapsed=0.0,
)


def result(outcome: str, error: str | None = None, **fields: Any) -> tuple[AttemptResult, str | None]:
    return AttemptResult(outcome=Outcome(outcome), **fields), error


def summarize(error: BaseException, reason: str | None = None, **budget: Any) -> tuple[AttemptResult, str | None]:
    """Classify the error, and return the result with the name of its error split off."""
    classified = classify(error, None if reason is None else CancelReason(reason), replace(BUDGET, **budget))
    name = None if classified.error is None else classified.error.name
    return replace(classified, error=None), name


def raised(error: BaseException) -> BaseException:
    with pytest.raises(type(error)):
        raise error
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError(), result("failed", "ValueError", delay=10)),
        (KeyError(), result("failed", "KeyError", permanent=True)),
        (aj.RetryLater(7), result("failed", "RetryLater", delay=7)),
        (aj.RestartActor(), result("failed", "RestartActor", delay=10)),
        (WorkerIncompatible(), result("snoozed", "WorkerIncompatible", delay=60)),
        (asyncio.CancelledError(), result("failed", "UnexpectedCancellation", delay=10)),
        (ExceptionGroup("", [aj.Snooze(7)]), result("snoozed", delay=7)),
        (ExceptionGroup("", [WorkerIncompatible()]), result("snoozed", "WorkerIncompatible", delay=60)),
        (ExceptionGroup("", [aj.RestartActor()]), result("failed", "RestartActor", delay=10)),
        (ExceptionGroup("", [PayloadInvalid()]), result("failed", "PayloadInvalid", delay=10)),
        (ExceptionGroup("", [aj.Fail(), aj.Fail()]), result("failed", "ExceptionGroup", delay=10)),
    ],
)
def test_error_determines_the_result(error: BaseException, expected: object) -> None:
    assert summarize(error) == expected


@pytest.mark.parametrize("reason", [None, "canceled", "timeout"])
def test_error_that_finishes_the_run_overrides_a_cancellation(reason: str | None) -> None:
    assert summarize(aj.Cancel(), reason) == result("canceled", "Cancel")
    for error in (aj.Fail(), PayloadInvalid(), ContinueAsNew()):
        assert summarize(error, reason) == result("failed", type(error).__name__, permanent=True)


@pytest.mark.parametrize("reason", [None, "timeout", "shutdown"])
def test_snooze_overrides_an_interruption(reason: str | None) -> None:
    failure = UncountedFailure(7)
    assert summarize(aj.Snooze(7), reason) == result("snoozed", delay=7)
    assert summarize(failure, reason) == result("failed", "UncountedFailure", delay=7, counts=False)
    failure.__cause__ = OSError()
    assert summarize(failure, reason) == result("failed", "OSError", delay=7, counts=False)


def test_request_to_cancel_overrides_every_kind_of_retry() -> None:
    for error in (aj.Snooze(7), UncountedFailure(7), aj.RetryLater(7), aj.RestartActor(), WorkerIncompatible()):
        assert summarize(error, "canceled", may_restart_actor=True) == result("canceled", type(error).__name__)


@pytest.mark.parametrize(
    ("reason", "outcome", "default_error"),
    [
        ("canceled", "canceled", None),
        ("shutdown", "interrupted", None),
        ("suspended", "interrupted", None),
        ("lost", "interrupted", "LeaseLost"),
    ],
)
def test_canceled_handler_records_only_an_error_of_its_own(
    reason: str, outcome: str, default_error: str | None
) -> None:
    assert summarize(asyncio.CancelledError(), reason) == result(outcome, default_error)
    assert summarize(AttemptCanceled(reason), reason) == result(outcome, default_error)
    assert summarize(OSError(), reason) == result(outcome, "OSError")


def test_timeout_follows_the_retry_policy() -> None:
    timed_out = ("timed_out", "AttemptTimedOut")
    assert summarize(asyncio.CancelledError(), "timeout") == result(*timed_out, delay=10)
    assert summarize(KeyError(), "timeout") == result(*timed_out, permanent=True)
    assert summarize(OSError(), "timeout", elapsed=91) == result(*timed_out, permanent=True, is_exhausted=True)


def test_backoff_starts_at_its_first_delay_and_advances_with_each_failure() -> None:
    results = [classify(ValueError(), None, replace(BUDGET, failures=failures)) for failures in range(3)]
    assert [result.delay for result in results] == [10, 20, 30]


def test_backoff_uses_jitter_and_retry_after() -> None:
    class Throttled(Exception):
        retry_after = 50

    retry = aj.Retry(5, aj.Exponential(10, jitter=1))
    assert summarize(ValueError(), retry=retry) == result("failed", "ValueError", delay=15)
    assert summarize(Throttled(), retry=retry) == result("failed", "Throttled", delay=50)


@pytest.mark.parametrize("delay", [0, 7])
def test_custom_backoff_replaces_the_delay_of_a_retryable_error(delay: float) -> None:
    def override(failures: int, error: BaseException) -> float:
        calls.append((failures, type(error)))
        return delay

    calls: list[tuple[int, type]] = []
    assert summarize(OSError(), failures=2, backoff_override=override) == result("failed", "OSError", delay=delay)
    assert summarize(KeyError(), backoff_override=override) == result("failed", "KeyError", permanent=True)
    assert calls == [(3, OSError)]


@pytest.mark.parametrize("error", [ValueError(), aj.RetryLater(10)], ids=["backoff", "RetryLater"])
def test_no_retry_is_due_after_max_elapsed(error: Exception) -> None:
    name = type(error).__name__
    assert summarize(error, elapsed=90) == result("failed", name, delay=10)
    assert summarize(error, elapsed=90.5) == result("failed", name, permanent=True, is_exhausted=True)


def test_exempt_restart_is_not_a_failure() -> None:
    assert summarize(aj.RestartActor(), may_restart_actor=True) == result("interrupted", "RestartActor")
    assert summarize(OSError(), may_restart_actor=True) == result("failed", "OSError", delay=10)


@pytest.mark.parametrize(("attempts", "outcome"), [(1, "failed"), (2, "snoozed")])
def test_incompatible_worker_postpones_only_a_run_that_may_be_repeated(attempts: int, outcome: str) -> None:
    assert classify(WorkerIncompatible(), None, replace(BUDGET, retry=aj.Retry(attempts))).outcome == outcome


def test_traceback_is_dropped_unless_it_is_needed_again() -> None:
    error = raised(ValueError())
    classify_with_traceback(error, None, BUDGET)
    assert error.__traceback__ is not None
    classify(error, None, BUDGET)
    assert error.__traceback__ is None


async def test_runs_that_share_an_error_share_its_traceback_but_not_its_delay() -> None:
    async def classify_one(index: int, error: BaseException) -> AttemptResult:
        return classify(error, None, replace(BUDGET, failures=index))

    shared = raised(ValueError())
    success = AttemptResult(outcome=Outcome.SUCCEEDED)
    first, second, third, fourth = await classify_each([shared, success, shared, OSError()], classify_one)
    assert (first.delay, second, third.delay) == (10, success, 30)
    assert third.error == first.error != fourth.error
