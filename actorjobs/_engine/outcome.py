"""Classify the errors that handlers raise.

Classification is pure, except for the jitter in a retry delay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, TypeAlias

from actorjobs._codec import clear_frames, truncate_error
from actorjobs._codec.encryption import MISSING_KEY_DELAY
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler.context import JobContext, get_internals
from actorjobs._model.claims import Claim
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.retry import Retry, UncountedFailure, exceeds_max_elapsed, find_pause, sole_error, to_timeout
from actorjobs._model.run import CancelReason, ErrorInfo, Outcome
from actorjobs.errors import (
    AttemptCanceled,
    Cancel,
    ContinueAsNew,
    EncryptionKeyMissing,
    Fail,
    FlowControl,
    LeaseLost,
    PayloadInvalid,
    RestartActor,
    RetryLater,
    Snooze,
    UnexpectedCancellation,
    WorkerIncompatible,
)

CallResult: TypeAlias = AttemptResult | BaseException
"""The result of an attempt, or an exception that still has to be classified.

A child process classifies its own errors, because only the child has the exception
objects.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryBudget:
    """The inputs that decide whether and when a failed attempt is retried.

    Attributes:
        retry: The retry policy.
        backoff_override: A function of the failure count and the error that returns the
            job's custom delay in seconds, or `None` to use the policy.
        random: The source of jitter.
        failures: The number of failures before this attempt.
        elapsed: The seconds that count toward `max_elapsed`.
        may_restart_actor: Whether `RestartActor` is exempt from counting as a failure.
    """

    retry: Retry
    backoff_override: Callable[[int, BaseException], float | None]
    random: Callable[[], float]
    failures: int
    elapsed: float
    may_restart_actor: bool = False

    def classify_failure(self, error: BaseException, outcome: Outcome = Outcome.FAILED) -> AttemptResult:
        """Return the result for `error`: a delayed retry or a permanent failure.

        The limit on attempts is applied later, by `lifecycle.decide`.
        """
        failures = self.failures + 1
        if not self.retry.allows(error):
            return permanent_failure(error, outcome)
        delay = self.backoff_override(failures, error)
        if delay is None:
            delay = self.retry.delay(failures, error, self.random)
        return self.retry_in(delay, error, outcome)

    def retry_in(self, delay: float, error: BaseException, outcome: Outcome = Outcome.FAILED) -> AttemptResult:
        """Return the result for a retry after `delay`, unless it would exceed `max_elapsed`."""
        if exceeds_max_elapsed(self.retry, self.elapsed, delay):
            return replace(permanent_failure(error, outcome), is_exhausted=True)
        return AttemptResult(outcome=outcome, delay=delay, error=truncate_error(error))


def build_budget(
    definition: Definition,
    claim: Claim,
    ctx: JobContext[Any],
    *,
    retry: Retry,
    random: Callable[[], float],
    retrying_since: datetime,
    now: datetime,
) -> RetryBudget:
    """Build the budget of an attempt that has failed, in a worker, in a child process, or inline."""
    return RetryBudget(
        retry=retry,
        backoff_override=lambda failures, error: definition.backoff_override(failures, error, claim.constructor_args),
        random=random,
        failures=claim.failures,
        elapsed=(now - get_internals(ctx).failing_since(retrying_since)).total_seconds(),
    )


def permanent_failure(error: BaseException, outcome: Outcome = Outcome.FAILED) -> AttemptResult:
    """Return the result for a permanent failure."""
    return AttemptResult(outcome=outcome, permanent=True, error=truncate_error(error))


def postponed(error: BaseException, delay: float = MISSING_KEY_DELAY) -> AttemptResult:
    """Return the result that records an error without counting a failure."""
    return AttemptResult(outcome=Outcome.SNOOZED, delay=delay, error=truncate_error(error))


def is_result_dropped(returned: AttemptResult, completed: CallResult) -> bool:
    """Return `True` if the handler returned a value, but its `complete_in` has committed `None`."""
    has_value = returned.value is not None or returned.error is not None  # The error is that of an invalid value.
    return has_value and isinstance(completed, AttemptResult) and completed.value is None


def classify(error: BaseException, reason: CancelReason | None, budget: RetryBudget) -> AttemptResult:
    """Return an attempt's result, given its error and any cancellation reason.

    An exception that finishes the run (`Cancel` or `Fail`) takes precedence over a
    concurrent cancellation. The error's traceback is dropped afterward.
    """
    try:
        return classify_with_traceback(error, reason, budget)
    finally:
        clear_frames(error)


async def classify_each(
    results: Sequence[CallResult], classify_one: Callable[[int, BaseException], Awaitable[AttemptResult]]
) -> list[AttemptResult]:
    """Classify the errors of runs that shared a call, with `classify_one(index, error)`."""
    # Classifying drops the traceback, so an error that occurs again reuses its first record.
    records: dict[int, ErrorInfo | None] = {}
    classified: list[AttemptResult] = []
    for index, result in enumerate(results):
        if isinstance(result, BaseException):
            failure = await classify_one(index, result)
            result = replace(failure, error=records.setdefault(id(result), failure.error))
        classified.append(result)
    return classified


def classify_with_traceback(error: BaseException, reason: CancelReason | None, budget: RetryBudget) -> AttemptResult:
    """Like `classify`, but keep the traceback, so that the error can be raised again."""
    result = _classify(_unwrap_flow_control(error), reason, budget)
    pause = find_pause(error)
    return result if pause is None else replace(result, pause=pause)


def _classify(error: BaseException, reason: CancelReason | None, budget: RetryBudget) -> AttemptResult:
    match error:
        case Cancel():
            return AttemptResult(outcome=Outcome.CANCELED, error=truncate_error(error))
        case Fail() | PayloadInvalid() | ContinueAsNew():
            return permanent_failure(error)
        case UncountedFailure() if reason is not CancelReason.CANCELED:
            cause = truncate_error(error.__cause__ or error)
            return AttemptResult(outcome=Outcome.FAILED, delay=error.delay, counts=False, error=cause)
        case Snooze() if reason is not CancelReason.CANCELED:
            return AttemptResult(outcome=Outcome.SNOOZED, delay=error.delay)
        case _ if reason is not None:
            return _classify_canceled(reason, error, budget)
        case RestartActor() if budget.may_restart_actor:
            return AttemptResult(outcome=Outcome.INTERRUPTED, error=truncate_error(error))
        # With a single attempt, the handler may be unsafe to repeat.
        case WorkerIncompatible() | EncryptionKeyMissing() if budget.retry.attempts > 1:
            return postponed(error)
        case RetryLater():
            return budget.retry_in(error.delay, error)
        case asyncio.CancelledError():
            unexpected = UnexpectedCancellation("The handler raised CancelledError but was not canceled.")
            return budget.classify_failure(unexpected)
        case _:
            return budget.classify_failure(error)


def _classify_canceled(reason: CancelReason, error: BaseException, budget: RetryBudget) -> AttemptResult:
    """Return the result for a canceled handler.

    The reason determines the outcome. Any error that the handler raised while it was
    stopping is recorded too.
    """
    error_info = None
    if not isinstance(error, asyncio.CancelledError | AttemptCanceled):
        error_info = truncate_error(error)
    match reason:
        case CancelReason.CANCELED:
            return AttemptResult(outcome=Outcome.CANCELED, error=error_info)
        case CancelReason.SHUTDOWN | CancelReason.SUSPENDED:
            return AttemptResult(outcome=Outcome.INTERRUPTED, error=error_info)
        case CancelReason.LOST:
            if error_info is None:
                message = "The worker could not renew its lease, so it canceled the attempt and released the run."
                error_info = truncate_error(LeaseLost(message))
            return AttemptResult(outcome=Outcome.INTERRUPTED, error=error_info)
        case CancelReason.TIMEOUT:
            return budget.classify_failure(to_timeout(error), Outcome.TIMED_OUT)


def is_flow_control(error: BaseException) -> bool:
    """Return whether `error` controls its run, directly or alone in an exception group."""
    return isinstance(sole_error(error), FlowControl | RestartActor | WorkerIncompatible | EncryptionKeyMissing)


def _unwrap_flow_control(error: BaseException) -> BaseException:
    """Unwrap a flow control exception that is alone in an exception group."""
    if is_flow_control(error):
        return sole_error(error)
    return error
