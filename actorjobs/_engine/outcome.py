"""Classifies the errors of handlers. Pure, except for the random part of a retry delay."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeAlias

from actorjobs._codec import clear_frames, truncate_error
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.retry import Retry, sole_error
from actorjobs._model.run import CancelReason, Outcome
from actorjobs._support.frozen import frozen
from actorjobs.errors import (
    AttemptCanceled,
    AttemptTimedOut,
    Cancel,
    Fail,
    FlowControl,
    LeaseLost,
    PayloadInvalid,
    RestartActor,
    RetryLater,
    Snooze,
    UnexpectedCancellation,
)

CallResult: TypeAlias = AttemptResult | BaseException
"""The result of a handler that came to its end, or what it raised. A child process classifies that itself, because it
knows the exceptions."""


@frozen
class RetryBudget:
    """What decides whether and when an attempt is retried.

    `own_delay(failures, error)` is the job's own backoff in seconds, or None. `elapsed` is seconds since the run was
    accepted. With `may_restart_actor`, a `RestartActor` is no failure.
    """

    retry: Retry
    own_delay: Callable[[int, BaseException], float | None]
    random: Callable[[], float]
    failures: int
    elapsed: float
    may_restart_actor: bool = False

    def after(self, error: BaseException, outcome: Outcome = Outcome.FAILED) -> AttemptResult:
        """The result of an attempt that failed with `error`: retried after a delay, or a permanent failure."""
        failures = self.failures + 1
        if not self.retry.allows(error):
            return failed(error, outcome)
        own = self.own_delay(failures, error)
        delay = self.retry.delay(failures, error, self.random) if own is None else own
        is_over = self.retry.exceeds_max_elapsed(self.elapsed, delay)
        return AttemptResult(outcome=outcome, delay=delay, permanent=is_over, error=truncate_error(error))


def failed(error: BaseException, outcome: Outcome = Outcome.FAILED) -> AttemptResult:
    """The result of an attempt that no retry can help."""
    return AttemptResult(outcome=outcome, permanent=True, error=truncate_error(error))


def classify(error: BaseException, reason: CancelReason | None, budget: RetryBudget) -> AttemptResult:
    """How the attempt ended, given what its handler raised, and why it was canceled, if it was.

    An exception that ends the run (`Cancel`, `Fail`) wins over a cancellation that came meanwhile. Drops the traceback.
    """
    try:
        return _classify(_flow_control(error), reason, budget)
    finally:
        clear_frames(error)


def _classify(error: BaseException, reason: CancelReason | None, budget: RetryBudget) -> AttemptResult:
    match error:
        case Cancel():
            return AttemptResult(outcome=Outcome.CANCELED, error=truncate_error(error))
        case Fail() | PayloadInvalid():
            return failed(error)
        case Snooze() if reason is not CancelReason.CANCELED:
            return AttemptResult(outcome=Outcome.SNOOZED, delay=error.delay)
        case _ if reason is not None:
            return _canceled(reason, error, budget)
        case RestartActor() if budget.may_restart_actor:
            return AttemptResult(outcome=Outcome.INTERRUPTED, error=truncate_error(error))
        case RetryLater():
            is_over = budget.retry.exceeds_max_elapsed(budget.elapsed, error.delay)
            return AttemptResult(
                outcome=Outcome.FAILED, delay=error.delay, permanent=is_over, error=truncate_error(error)
            )
        case asyncio.CancelledError():
            return budget.after(UnexpectedCancellation("the handler raised CancelledError, but was not canceled"))
        case _:
            return budget.after(error)


def _canceled(reason: CancelReason, error: BaseException, budget: RetryBudget) -> AttemptResult:
    """The result of a canceled handler: the reason decides, and what the handler raised while it ended is kept."""
    own = None if isinstance(error, asyncio.CancelledError | AttemptCanceled) else error
    kept = None if own is None else truncate_error(own)
    match reason:
        case CancelReason.CANCELED:
            return AttemptResult(outcome=Outcome.CANCELED, error=kept)
        case CancelReason.SHUTDOWN | CancelReason.SLEEPING:
            return AttemptResult(outcome=Outcome.INTERRUPTED, error=kept)
        case CancelReason.LOST:
            lost = LeaseLost("the worker could not renew its lease: its work was canceled and handed back")
            return AttemptResult(outcome=Outcome.INTERRUPTED, error=kept or truncate_error(lost))
        case CancelReason.TIMEOUT:
            late = own or AttemptTimedOut("the attempt took longer than its time-out allows")
            return budget.after(late, Outcome.TIMED_OUT)


def _flow_control(error: BaseException) -> BaseException:
    """`Snooze`, `Cancel` and the like also where an exception group holds nothing else; other errors as they are."""
    inner = sole_error(error)
    return inner if isinstance(inner, FlowControl | RestartActor) else error
