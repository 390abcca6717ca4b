"""Retry policies and backoff strategies.

A `Retry` policy decides whether a failed run gets another attempt. Its backoff strategy
(`Fixed`, `Exponential`, or `Custom`) decides how long the run waits first.

Durations are accepted as seconds or as a `timedelta`, stored as seconds, and limited to
365 days. Arguments are validated on construction, so an invalid policy fails where it
is defined instead of in a worker that is handling a failure.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from typing import Any, Final, TypeAlias, cast

from actorjobs._model.lifecycle import Pause
from actorjobs._model.run import HistoryEntry
from actorjobs._support.clock import MAX_DURATION, Duration, is_between, seconds
from actorjobs._support.validation import check_integer, check_number, set_fields
from actorjobs.errors import (
    AttemptCanceled,
    AttemptTimedOut,
    Cancel,
    Fail,
    InvalidOption,
    RetryLater,
    Snooze,
    describe,
    parse_retry_after,
)

ErrorTypes: TypeAlias = type[BaseException] | tuple[type[BaseException], ...]
"""An exception class or a tuple of exception classes, as accepted by `isinstance`."""

MAX_ATTEMPTS: Final = 10_000
"""The upper bound for `Retry.attempts`."""
MAX_DELAYS: Final = 1_000
"""The maximum number of delays in a `Custom` backoff."""


@dataclass(frozen=True, slots=True, init=False)
class Fixed:
    """Constant backoff: the same delay before every retry.

    Attributes:
        delay: The delay in seconds.
    """

    delay: float

    def __init__(self, delay: Duration) -> None:
        """Create a constant backoff.

        Args:
            delay: The delay, in seconds or as a `timedelta`. Zero retries immediately.

        Raises:
            InvalidOption: `delay` is not a duration between 0 and 365 days.
        """
        set_fields(self, delay=seconds(delay, "the delay of Fixed"))

    def after(self, failures: int, random: Callable[[], float]) -> float:
        """Return the delay in seconds. Both arguments are ignored."""
        return self.delay


@dataclass(frozen=True, slots=True, init=False)
class Exponential:
    """Capped exponential backoff with jitter.

    The delay is `min(base * factor ** (failures - 1), cap)`, plus a random amount of up
    to `jitter` times that value. With the defaults, retries wait about 15, 30, 60, and
    120 seconds.

    Jitter keeps runs that failed together from retrying together. It is added after the
    cap, so it still spreads out retries that have reached the cap, and a delay can
    exceed `cap`. Unlike "full jitter" (Marc Brooker, "Exponential Backoff and Jitter,"
    AWS Architecture Blog, 2015), it never shortens a delay.

    Attributes:
        base: The first delay, in seconds.
        factor: The multiplier applied after each further failure.
        cap: The maximum delay before jitter, in seconds.
        jitter: The maximum random time to add, as a fraction of the delay.
    """

    base: float
    factor: float
    cap: float
    jitter: float

    def __init__(self, base: Duration = 15, factor: float = 2, cap: Duration = 3600, jitter: float = 0.1) -> None:
        """Create an exponential backoff.

        Args:
            base: The first delay, in seconds or as a `timedelta`. Must be positive.
            factor: The multiplier applied after each further failure, from 1 to 1,000.
            cap: The maximum delay before jitter, in seconds or as a `timedelta`. Must
                be at least `base`.
            jitter: The maximum random time to add, as a fraction of the delay, from 0
                (none) to 1 (up to double the delay).

        Raises:
            InvalidOption: An argument is out of range, or `cap` is less than `base`.
        """
        set_fields(
            self,
            base=seconds(base, "the base of Exponential", positive=True),
            factor=check_number(factor, "the factor of Exponential", low=1, high=1000),
            cap=seconds(cap, "the cap of Exponential", positive=True),
            jitter=check_number(jitter, "the jitter of Exponential", low=0, high=1),
        )
        if self.cap < self.base:
            raise InvalidOption(
                f"Expected the cap of Exponential to be at least its base ({self.base:g} s), got {self.cap:g} s."
            )

    def after(self, failures: int, random: Callable[[], float]) -> float:
        """Compute the delay before the next attempt.

        Args:
            failures: The number of failures so far, including this one (at least 1).
            random: A function that returns a number in [0, 1), such as `random.random`.

        Returns:
            The delay in seconds, including jitter.
        """
        try:
            uncapped = self.base * self.factor ** (failures - 1)
        except OverflowError:  # Float exponentiation raises instead of returning infinity.
            uncapped = self.cap
        return min(uncapped, self.cap) * (1 + self.jitter * random())


@dataclass(frozen=True, slots=True, init=False)
class Custom:
    """Backoff from an explicit list of delays. The last delay repeats.

    For example, `Custom(10, 30, 120)` waits 10 seconds after the first failure, 30
    after the second, and 120 after every later failure.

    Attributes:
        delays: The delays in seconds, in order.
    """

    delays: tuple[float, ...]

    def __init__(self, *delays: Duration) -> None:
        """Create a backoff from a list of delays.

        Args:
            *delays: From 1 to 1,000 delays, each in seconds or as a `timedelta`.

        Raises:
            InvalidOption: There are too few or too many delays, or a delay is not a
                duration between 0 and 365 days.
        """
        if any(isinstance(delay, list | tuple | range) for delay in delays):
            raise InvalidOption("Pass the delays as separate arguments, as in Custom(10, 30, 120) or Custom(*delays).")
        if not 1 <= len(delays) <= MAX_DELAYS:
            raise InvalidOption(
                f"Expected 1 to {MAX_DELAYS:,} delays for Custom, got {len(delays)}. "
                "For example, use Custom(10, 30, 120). The last delay repeats."
            )
        set_fields(self, delays=tuple(seconds(delay, f"delay {i} of Custom") for i, delay in enumerate(delays, 1)))

    def after(self, failures: int, random: Callable[[], float]) -> float:
        """Look up the delay before the next attempt.

        Args:
            failures: The number of failures so far, including this one (at least 1).
            random: Ignored. This strategy has no jitter.

        Returns:
            The delay in seconds.
        """
        return self.delays[min(failures, len(self.delays)) - 1]


Backoff: TypeAlias = Fixed | Exponential | Custom
"""Any backoff strategy. The set is closed because a policy must be storable as JSON."""
DEFAULT_BACKOFF: Final = Exponential()


@dataclass(frozen=True, slots=True, init=False)
class Retry:
    """A retry policy: which errors to retry, how many times, and with what backoff.

    A run is dead-lettered when it has no attempts left, raises a non-retryable error,
    or would exceed `max_elapsed`. Only failures and timeouts use up attempts. Snoozes,
    suspensions, shutdowns, and worker crashes do not. `Runs.retry` gives a dead letter
    all of its attempts again.

    Attributes:
        attempts: The maximum number of attempts, including the first.
        backoff: The strategy that computes the delay before each retry.
        on: The retryable exception classes, or `None` for all exceptions.
        never: The non-retryable exception classes.
        max_elapsed: The time limit for retries in seconds, or `None` for no limit.

    Example:
        ```python
        policy = Retry(3, backoff=Fixed(30), on=OSError, never=PermissionError)
        assert policy.allows(ConnectionError())
        assert not policy.allows(PermissionError())
        ```
    """

    attempts: int
    backoff: Backoff
    on: ErrorTypes | None
    never: ErrorTypes
    max_elapsed: float | None

    def __init__(
        self,
        attempts: int = 5,
        backoff: Backoff = DEFAULT_BACKOFF,
        on: ErrorTypes | None = None,
        never: ErrorTypes = (),
        max_elapsed: Duration | None = None,
    ) -> None:
        """Create a retry policy.

        Args:
            attempts: The maximum number of attempts, from 1 to 10,000. The first
                attempt counts, so `attempts=1` disables retries.
            backoff: The strategy that computes the delay before each retry.
            on: Retry only these exception classes and their subclasses. By default, all
                exceptions are retried.
            never: Never retry these exception classes or their subclasses. Takes
                precedence over `on`.
            max_elapsed: The time limit for retries, in seconds or as a `timedelta`,
                measured from the start of the first attempt that failed, without the
                time spent snoozed. A retry that would be due after the limit is not
                scheduled, and the run is dead-lettered. A manual retry resets the time.
                For a durable step, it is measured from the step's first try.

        Raises:
            InvalidOption: An argument has the wrong type or is out of range.
        """
        set_fields(
            self,
            attempts=check_integer(
                attempts, "attempts", low=1, high=MAX_ATTEMPTS, hint="The first attempt counts, so 1 disables retries."
            ),
            backoff=_check_backoff(backoff),
            on=None if on is None else _check_error_types(on, "on"),
            never=never if never == () else _check_error_types(never, "never"),
            max_elapsed=None if max_elapsed is None else seconds(max_elapsed, "max_elapsed", positive=True),
        )

    def delay(self, failures: int, error: BaseException, random: Callable[[], float]) -> float:
        """Compute the delay before the next attempt.

        If `error` has a `retry_after` attribute (seconds, a `timedelta`, or the text of
        an HTTP `Retry-After` header), that value is the minimum delay, even above the
        backoff's cap. An invalid value is ignored, as is a header over 31 days.

        Args:
            failures: The number of failures so far, including this one (at least 1).
            error: The exception that the handler raised.
            random: A function that returns a number in [0, 1), used for jitter.

        Returns:
            The backoff delay or `retry_after`, whichever is longer, in seconds.
        """
        return max(self.backoff.after(failures, random), _retry_after(error))

    def allows(self, error: BaseException) -> bool:
        """Check whether an error is retryable, regardless of how many attempts are left.

        Args:
            error: The exception that the handler raised. An exception group that wraps
                a single exception is unwrapped first.

        Returns:
            `True` if the error matches `on` (or `on` is `None`) and does not match
            `never`. For a timeout, `never` also applies to any error that the handler
            raised while it was stopping.
        """
        cause = sole_error(error)
        if isinstance(cause, AttemptTimedOut) and isinstance(sole_error(cause.__cause__ or cause), self.never):
            return False
        return not isinstance(cause, self.never) and (self.on is None or isinstance(cause, self.on))

    def to_json(self) -> dict[str, Any]:
        """Serialize the policy for storage with a run.

        Returns:
            A JSON-compatible dictionary with the keys `attempts`, `backoff`, and
            `max_elapsed`. Durations are in seconds.

        Raises:
            InvalidOption: `on` or `never` is set. JSON cannot represent exception
                classes.
        """
        if self.on is not None or self.never != ():
            raise InvalidOption(
                "on= and never= cannot be stored with a run, because they are exception classes. "
                "Set them in the retry= option of the job's definition."
            )
        return {name: getattr(self, name) for name in _STORED_FIELDS} | {"backoff": _backoff_to_json(self.backoff)}

    @classmethod
    def from_json(cls, data: object) -> Retry:
        """Deserialize a stored policy.

        Args:
            data: The output of `to_json`. Only `attempts` and `backoff` are required,
                and unknown top-level keys are ignored, so that workers of different
                versions can share a database during a deploy.

        Returns:
            The policy, with `on` and `never` at their defaults.

        Raises:
            InvalidOption: `data` is not a valid serialized policy.
        """
        if not isinstance(data, Mapping):
            raise InvalidOption(f"Expected a stored retry policy to be a JSON object, got {describe(data)}.")
        stored = cast("Mapping[str, Any]", data)
        try:
            arguments = {name: stored[name] for name in _STORED_FIELDS if name in stored}
            arguments |= {"attempts": stored["attempts"], "backoff": _backoff_from_json(stored["backoff"])}
            return cls(**arguments)
        except (KeyError, TypeError, AttributeError):
            raise InvalidOption(
                f"Expected a stored retry policy as written by Retry.to_json(), with keys {', '.join(_STORED_FIELDS)}."
            ) from None


class UncountedFailure(Snooze):
    """A snooze that is recorded as a failed attempt, with the error it was raised from.

    It is for handlers that count their own retries, so the run's policy does not apply.
    """


class UnknownLimit(RetryLater):
    """The failure that replaces a request to pause a limit that the job does not have."""


def find_pause(error: BaseException) -> Pause | None:
    """Return the pause that an error asks for, directly or alone in an exception group."""
    cause = sole_error(error)
    if isinstance(cause, Snooze | RetryLater) and isinstance(cause.pause, str):  # A subclass may use the name.
        return Pause(cause.pause, cause.delay)
    return None


def find_deadline_start(history: Sequence[HistoryEntry], inserted_at: datetime, deadline: float) -> datetime:
    """Return the time from which a deadline counts. Retrying an overdue run restarts it."""
    start = inserted_at
    for entry in history:
        if entry.event == "reopened" and (entry.at - start).total_seconds() >= deadline:
            start = entry.at
    return start


def exceeds_max_elapsed(policy: Retry, elapsed: float, delay: float) -> bool:
    """Return `True` if a retry that is due after `delay` would exceed `max_elapsed`."""
    return policy.max_elapsed is not None and elapsed + delay > policy.max_elapsed


def override_retry(policy: Retry, data: object) -> Retry:
    """Apply a run's stored `retry=` to its job's policy, which keeps `on` and `never`."""
    return replace(Retry.from_json(data), on=policy.on, never=policy.never)


_STORED_FIELDS = [field.name for field in fields(Retry) if field.name not in ("on", "never")]
"""The fields that are stored with a run. JSON cannot represent exception classes."""


def overrides_timeout(error: BaseException) -> bool:
    """Return `True` if the error states an outcome, which applies even after a timeout."""
    return isinstance(sole_error(error), Cancel | Fail | Snooze)


def to_timeout(error: BaseException, message: str = "The attempt exceeded its timeout.") -> AttemptTimedOut:
    """Return the error to report for code that has ended with `error` after its timeout."""
    if isinstance(error, AttemptTimedOut):
        return error
    timeout = AttemptTimedOut(message)
    if isinstance(error, Exception) and not isinstance(error, AttemptCanceled):
        timeout.__cause__ = error
    return timeout


def sole_error(error: BaseException) -> BaseException:
    """Unwrap exception groups that contain a single exception.

    `asyncio.TaskGroup` wraps even a single failure in an exception group (PEP 654),
    which would otherwise hide the exception's class and its `retry_after` attribute.

    Args:
        error: Any exception.

    Returns:
        The innermost wrapped exception, or `error` itself if it is not a group with a
        single member. A group with several members is never unwrapped.
    """
    while len(members := group_members(error)) == 1:
        error = members[0]
    return error


def group_members(error: BaseException) -> tuple[BaseException, ...]:
    if not isinstance(error, BaseExceptionGroup):
        return ()
    return cast("BaseExceptionGroup[BaseException]", error).exceptions


def _retry_after(error: BaseException) -> float:
    """Return `error.retry_after` in seconds, capped at 365 days, or 0 if unusable."""
    try:
        value = getattr(sole_error(error), "retry_after", None)
        if isinstance(value, str):
            value = parse_retry_after(value)
        number = value.total_seconds() if isinstance(value, timedelta) else value
        is_valid = number != math.inf and is_between(number, 0, math.inf, above_low=True)
        return float(min(cast("float", number), MAX_DURATION)) if is_valid else 0.0
    except Exception:  # `retry_after` can be a user-defined property. A bug in it must not prevent the retry.
        return 0.0


def _check_backoff(value: object) -> Backoff:
    if not isinstance(value, Fixed | Exponential | Custom):
        raise InvalidOption(
            f"Expected backoff to be Fixed(...), Exponential(...) or Custom(...), got {describe(value)}. "
            "For a constant delay, pass the seconds to Fixed, as in backoff=Fixed(0.5)."
        )
    return value


def _check_error_types(value: object, name: str) -> ErrorTypes:
    classes = cast("tuple[object, ...]", value if isinstance(value, tuple) else (value,))
    if not classes or not all(isinstance(item, type) and issubclass(item, BaseException) for item in classes):
        raise InvalidOption(
            f"Expected {name}= to be an exception class or a non-empty tuple of them, "
            f"such as {name}=(TimeoutError, OSError). To disable retries, use attempts=1."
        )
    return cast("ErrorTypes", value)


def _backoff_to_json(backoff: Backoff) -> dict[str, Any]:
    match backoff:
        case Fixed(delay=delay):
            return {"kind": "fixed", "delay": delay}
        case Exponential(base=base, factor=factor, cap=cap, jitter=jitter):
            return {"kind": "exponential", "base": base, "factor": factor, "cap": cap, "jitter": jitter}
        case Custom(delays=delays):
            return {"kind": "custom", "delays": list(delays)}


def _backoff_from_json(data: Mapping[str, Any]) -> Backoff:
    arguments = {name: value for name, value in data.items() if name != "kind"}
    match data["kind"]:
        case "fixed":
            return Fixed(**arguments)
        case "exponential":
            return Exponential(**arguments)
        case "custom":
            return Custom(*arguments["delays"])
        case _:
            raise InvalidOption("Expected the kind of a stored backoff to be 'fixed', 'exponential' or 'custom'.")
