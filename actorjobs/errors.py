"""All errors that the library raises, and the exceptions that a handler raises to control its run.

A message says what was wrong and what to do, and never shows a secret. This module imports nothing from the package.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

__all__ = [
    "ActorJobsError",
    "AmbiguousRuntime",
    "AttemptCanceled",
    "AttemptTimedOut",
    "BrokerUnavailable",
    "Cancel",
    "ContextMissing",
    "DuplicateJob",
    "DuplicateRun",
    "EncryptionKeyMissing",
    "Fail",
    "FlowControl",
    "IdempotencyConflict",
    "IgnoredCancellation",
    "InvalidOption",
    "LeaseLost",
    "NoRuntime",
    "PayloadInvalid",
    "PolicyDenied",
    "ProcessDied",
    "RegistrationClosed",
    "RestartActor",
    "ResultInvalid",
    "ResultTimeout",
    "RetryLater",
    "RunFailed",
    "RunNotFound",
    "RunStateConflict",
    "SchemaOutdated",
    "Snooze",
    "StepFailed",
    "StorePermissionDenied",
    "StoreUnavailable",
    "TopologyMismatch",
    "TransactionRolledBack",
    "UnexpectedCancellation",
    "UnknownJob",
    "UnknownQueue",
    "UnknownSchedule",
    "ValueRejected",
]


class _Picklable(BaseException):
    """Can be pickled and copied whatever arguments its constructor takes, for example out of a process pool."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (type(self), self.args, vars(self))


def _restored(kind: type[BaseException], args: tuple[Any, ...], facts: dict[str, Any]) -> BaseException:
    error = kind.__new__(kind, *args)
    error.args = args
    vars(error).update(facts)
    return error


class ActorJobsError(_Picklable, Exception):
    """Base class of all errors of the library."""


class InvalidOption(ActorJobsError, ValueError):
    """An option, setting, name or argument has an invalid value."""


class PayloadInvalid(ActorJobsError, ValueError):
    """A payload does not fit its job, or cannot be stored as JSON without loss."""


class ResultInvalid(ActorJobsError, ValueError):
    """A result does not fit the declared type, or cannot be stored as JSON without loss."""


class UnknownJob(ActorJobsError, LookupError):
    """No job with this name is registered."""


class UnknownQueue(ActorJobsError, LookupError):
    """The runtime has no queue with this name."""


class UnknownSchedule(ActorJobsError, LookupError):
    """The namespace has no schedule with this name."""


class DuplicateJob(ActorJobsError):
    """Two jobs have the same name or alias."""


class RegistrationClosed(ActorJobsError):
    """The runtime is open: jobs must be registered before."""


class NoRuntime(ActorJobsError):
    """No runtime is open in this process."""


class AmbiguousRuntime(ActorJobsError):
    """Several runtimes are open, and it is not clear which one should dispatch."""


class ContextMissing(ActorJobsError):
    """This works only inside a running handler."""


class RunNotFound(ActorJobsError, LookupError):
    """No run with this id exists in the namespace."""


class RunStateConflict(ActorJobsError):
    """The operation is not possible in the current state of the run."""


class IdempotencyConflict(ActorJobsError):
    """The idempotency key belongs to a run with another payload: `run_id`."""

    def __init__(self, message: str, *, run_id: str) -> None:
        super().__init__(message)
        self.run_id = run_id


class DuplicateRun(ActorJobsError):
    """The job is unique, and an equal run exists: `run_id`."""

    def __init__(self, message: str, *, run_id: str) -> None:
        super().__init__(message)
        self.run_id = run_id


class PolicyDenied(ActorJobsError):
    """The application's policy does not allow the operation."""


class BrokerUnavailable(ActorJobsError):
    """The broker cannot be reached or does not answer."""


class StoreUnavailable(ActorJobsError):
    """The database is unreachable or locked, or it failed a statement. The message names the cause."""

    may_have_committed = False
    """Whether the database got what was asked, and its answer was lost. A run that was dispatched may exist then."""


class TransactionRolledBack(ActorJobsError):
    """The database has rolled back the transaction that a dispatch was given with `tx=`, because of a deadlock or a
    change by another transaction. Nothing of it is kept: begin the whole transaction again."""


class StorePermissionDenied(StoreUnavailable):
    """The database user lacks a permission."""


class ValueRejected(ActorJobsError, ValueError):
    """The database cannot store a value, for example because it is too long. Trying again does not help."""


class EncryptionKeyMissing(ActorJobsError):
    """A stored value is encrypted with a key that this process does not have."""


class SchemaOutdated(ActorJobsError):
    """The schema of the database does not fit this version of the library."""


class TopologyMismatch(ActorJobsError):
    """A RabbitMQ queue or exchange exists with other arguments than needed."""


class ResultTimeout(ActorJobsError, TimeoutError):
    """The run did not end in time. It continues."""


class StepFailed(ActorJobsError):
    """A step has failed in an earlier attempt, and the handler went on. Raised again if its own exception is gone."""


class RunFailed(ActorJobsError):
    """The run ended without a result. `state` is its last state."""

    def __init__(self, message: str, *, run_id: str, state: str) -> None:
        super().__init__(message)
        self.run_id = run_id
        self.state = state


class AttemptTimedOut(ActorJobsError, TimeoutError):
    """The attempt took longer than its `timeout`."""


class LeaseLost(ActorJobsError):
    """The worker lost its lease during the attempt."""


class IgnoredCancellation(ActorJobsError):
    """The handler was canceled but did not stop."""


class UnexpectedCancellation(ActorJobsError):
    """The handler raised `CancelledError`, but its run was not canceled."""


class ProcessDied(ActorJobsError):
    """The child process of a handler could not start, or ended before the handler."""


class RestartActor(ActorJobsError):
    """Raised by a handler whose actor is of no more use, as when its connection is gone. The actors of the queue are
    replaced, and the run starts again at once. This is a failure only if the attempt before ended so too."""


class FlowControl(_Picklable, Exception):
    """Base class of the exceptions that a handler raises to control its run."""


def _seconds(delay: object) -> float:
    if isinstance(delay, bool) or not isinstance(delay, int | float | timedelta):
        raise InvalidOption(f"delay must be seconds or a timedelta, not a value of type {type(delay).__name__}")
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else float(delay)
    if not 0 <= seconds <= 10 * 365 * 86400:
        raise InvalidOption(f"delay must be between 0 seconds and ten years, not {seconds!r}")
    return seconds


class Snooze(FlowControl):
    """Run again after `delay` seconds. This attempt does not count."""

    def __init__(self, delay: float | timedelta = 0.0) -> None:
        self.delay = _seconds(delay)
        super().__init__(f"snoozed for {self.delay:g} s")


class RetryLater(FlowControl):
    """Fail this attempt and retry after `delay` seconds, if attempts are left."""

    def __init__(self, delay: float | timedelta, reason: str = "retry later") -> None:
        self.delay = _seconds(delay)
        super().__init__(reason)


class Fail(FlowControl):
    """Fail the run without further attempts."""

    def __init__(self, reason: str = "failed for good") -> None:
        super().__init__(reason)


class Cancel(FlowControl):
    """Cancel the run."""

    def __init__(self, reason: str = "canceled by its handler") -> None:
        super().__init__(reason)
        self.reason = reason


class AttemptCanceled(_Picklable):
    """`ctx.check_canceled()` raises this in a `def` handler whose attempt is being canceled.

    It is not an `Exception`, like `asyncio.CancelledError`, so `except Exception` does not catch it.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(f"the attempt is being canceled: {reason}")
        self.reason = reason


def describe(value: object) -> str:
    """The value for an error message: numbers as they are, anything else by its type."""
    if isinstance(value, timedelta):
        return str(value)
    if isinstance(value, int | float) and (isinstance(value, bool | float) or abs(value) < 10**18):
        return repr(value)
    return "so large a number" if isinstance(value, int) else f"a value of type {type(value).__name__}"
