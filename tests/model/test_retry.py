"""Tests for retry policies: delays, exception filters, storage and validation."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorjobs._model.retry import (
    Backoff,
    Custom,
    Exponential,
    Fixed,
    Retry,
    exceeds_max_elapsed,
    find_deadline_start,
    override_retry,
    overrides_timeout,
    sole_error,
    to_timeout,
)
from actorjobs._model.run import HistoryEntry, RunState
from actorjobs._support.clock import MAX_DURATION, seconds
from actorjobs.errors import AttemptCanceled, AttemptTimedOut, Cancel, Fail, InvalidOption, RetryLater, Snooze


def min_random() -> float:
    return 0.0


def max_random() -> float:
    return 1 - 2**-53


def delays(retry: Retry, count: int, random: Callable[[], float] = min_random) -> list[float]:
    return [retry.delay(failures, ValueError(), random) for failures in range(1, count + 1)]


# --- delays ----------------------------------------------------------------------------------------------------------


def test_the_default_is_five_attempts_and_grows_from_15_seconds() -> None:
    assert Retry().attempts == 5
    assert delays(Retry(), 4) == pytest.approx([15, 30, 60, 120])


def test_the_default_backoff_is_capped_at_an_hour_plus_ten_percent_jitter() -> None:
    assert Retry().delay(20, ValueError(), min_random) == 3600
    assert Retry().delay(20, ValueError(), lambda: 0.5) == pytest.approx(3780)


def test_exponential_stays_at_its_cap() -> None:
    retry = Retry(backoff=Exponential(base=10, factor=3, cap=100, jitter=0))
    assert delays(retry, 5) == [10, 30, 90, 100, 100]


def test_exponential_survives_any_number_of_failures() -> None:
    assert Exponential(cap=60, base=1, factor=1000, jitter=0).after(10_000, min_random) == 60


def test_jitter_lengthens_even_beyond_the_cap() -> None:
    backoff = Exponential(base=100, factor=2, cap=100, jitter=0.5)
    assert backoff.after(1, min_random) == 100
    assert 149.9 < backoff.after(1, max_random) <= 150


@given(st.integers(1, 10_000), st.floats(0, 1, exclude_max=True), st.floats(0, 1))
def test_jitter_never_shortens(failures: int, sample: float, jitter: float) -> None:
    plain = Exponential(jitter=0).after(failures, min_random)
    assert plain <= Exponential(jitter=jitter).after(failures, lambda: sample) <= plain * (1 + jitter)


def test_fixed_delay_is_constant() -> None:
    assert delays(Retry(backoff=Fixed(5)), 3, max_random) == [5, 5, 5]


def test_the_last_custom_delay_repeats() -> None:
    assert delays(Retry(8, Custom(10, 30, 120, 300, 900)), 7, max_random) == [10, 30, 120, 300, 900, 900, 900]


def test_durations_may_be_timedeltas() -> None:
    assert Fixed(timedelta(minutes=2)).delay == 120
    assert Custom(timedelta(seconds=1), 2).delays == (1, 2)
    assert Exponential(base=timedelta(seconds=1), cap=timedelta(hours=1)) == Exponential(base=1, cap=3600)
    assert Retry(max_elapsed=timedelta(days=1)).max_elapsed == 86400


# --- retry_after -----------------------------------------------------------------------------------------------------


class Busy(Exception):
    def __init__(self, retry_after: Any) -> None:
        super().__init__("busy")
        self.retry_after = retry_after


class BrokenRetryAfter(Exception):
    @property
    def retry_after(self) -> float:
        raise RuntimeError("no")


@pytest.mark.parametrize(
    ("retry_after", "expected"),
    [(120, 120), ("120", 120), (120.5, 120.5), (timedelta(minutes=3), 180), (5, 10), (10**30, MAX_DURATION)],
)
def test_an_exception_may_lengthen_the_delay(retry_after: Any, expected: float) -> None:
    assert Retry(backoff=Fixed(10)).delay(1, Busy(retry_after), min_random) == expected


@pytest.mark.parametrize(
    "retry_after", [None, "soon", "-5", "inf", "", -5, math.nan, math.inf, -math.inf, True, b"", object(), 10**400 * -1]
)
def test_garbage_in_retry_after_is_ignored(retry_after: Any) -> None:
    assert Retry(backoff=Fixed(10)).delay(1, Busy(retry_after), min_random) == 10
    assert Retry(backoff=Fixed(0)).delay(1, Busy(retry_after), min_random) == 0


def test_subsecond_retry_after_is_honored() -> None:
    assert Retry(backoff=Fixed(0)).delay(1, Busy(0.5), min_random) == 0.5


def test_a_retry_after_that_raises_is_ignored() -> None:
    assert Retry(backoff=Fixed(0)).delay(1, BrokenRetryAfter(), min_random) == 0
    assert Retry(backoff=Fixed(10)).delay(1, BrokenRetryAfter(), min_random) == 10


def test_retry_after_is_honored_in_a_single_exception_group() -> None:
    group = ExceptionGroup("g", [ExceptionGroup("h", [Busy(60)])])
    assert Retry(backoff=Fixed(1)).delay(1, group, min_random) == 60


# --- exception filters -----------------------------------------------------------------------------------------------


def test_everything_is_retried_by_default() -> None:
    assert Retry().allows(ValueError())
    assert Retry().allows(KeyboardInterrupt())


def test_on_restricts_retries_and_never_takes_precedence() -> None:
    retry = Retry(on=OSError, never=(ConnectionError, KeyError))
    assert retry.allows(FileNotFoundError())
    assert not retry.allows(ConnectionResetError())
    assert not retry.allows(ValueError())
    assert not Retry(never=KeyError).allows(KeyError())


def test_single_exception_group_is_unwrapped() -> None:
    retry = Retry(on=OSError)
    assert retry.allows(ExceptionGroup("g", [OSError()]))
    assert not retry.allows(ExceptionGroup("g", [OSError(), OSError()]))


def test_the_sole_error_is_found_at_any_depth() -> None:
    inner = ValueError()
    group: Exception = inner
    for _ in range(3_000):
        group = ExceptionGroup("g", [group])
    assert sole_error(group) is inner


def test_max_elapsed_bounds_the_start_of_the_next_attempt() -> None:
    retry = Retry(max_elapsed=100)
    assert not exceeds_max_elapsed(retry, elapsed=60, delay=40)
    assert exceeds_max_elapsed(retry, elapsed=60, delay=40.1)
    assert not exceeds_max_elapsed(Retry(), elapsed=1e9, delay=1e9)


def test_deadline_restarts_only_when_an_overdue_run_is_retried() -> None:
    inserted_at = datetime(2027, 6, 1, tzinfo=UTC)

    def find_start(*events: tuple[str, int]) -> float:
        history = [
            HistoryEntry(at=inserted_at + timedelta(seconds=offset), event=event, state=RunState.QUEUED, attempt=1)
            for event, offset in events
        ]
        return (find_deadline_start(history, inserted_at, deadline=100) - inserted_at).total_seconds()

    assert find_start() == 0
    assert find_start(("rescheduled", 100)) == 0
    assert find_start(("reopened", 99)) == 0
    assert find_start(("reopened", 100)) == 100
    assert find_start(("reopened", 100), ("reopened", 199)) == 100
    assert find_start(("reopened", 100), ("reopened", 200)) == 200


# --- timeouts ---------------------------------------------------------------------------------------------------------


def test_only_an_explicit_outcome_overrides_a_timeout() -> None:
    for error in (Cancel(), Fail(), Snooze(1), ExceptionGroup("g", [Fail()])):
        assert overrides_timeout(error)
    for error in (ValueError(), RetryLater(1), ExceptionGroup("g", [Fail(), Fail()])):
        assert not overrides_timeout(error)


def test_error_after_a_timeout_becomes_its_cause() -> None:
    error = ValueError()
    timeout = to_timeout(error, "The step timed out.")
    assert type(timeout) is AttemptTimedOut
    assert str(timeout) == "The step timed out."
    assert timeout.__cause__ is error
    assert to_timeout(timeout) is timeout


def test_cancellation_is_not_the_cause_of_a_timeout() -> None:
    class CancellationError(AttemptCanceled, Exception):
        pass

    for error in (asyncio.CancelledError(), AttemptCanceled("timeout"), CancellationError("timeout")):
        assert to_timeout(error).__cause__ is None


def test_never_applies_to_a_timeout_and_to_its_cause() -> None:
    retry = Retry(never=KeyError)
    assert retry.allows(AttemptTimedOut())
    assert retry.allows(to_timeout(ValueError()))
    assert not retry.allows(to_timeout(KeyError()))
    assert not retry.allows(to_timeout(ExceptionGroup("g", [KeyError()])))
    assert not retry.allows(ExceptionGroup("g", [to_timeout(KeyError())]))
    assert not Retry(never=TimeoutError).allows(to_timeout(ValueError()))


def test_never_ignores_the_cause_of_other_errors() -> None:
    error = ValueError()
    error.__cause__ = KeyError()
    assert Retry(never=KeyError).allows(error)


def test_on_ignores_the_cause_of_a_timeout() -> None:
    assert Retry(on=TimeoutError).allows(to_timeout(KeyError()))
    assert not Retry(on=KeyError).allows(to_timeout(KeyError()))


# --- storage ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "retry",
    [
        Retry(),
        Retry(1, Fixed(0), max_elapsed=3600),
        Retry(7, Custom(10, 30)),
        Retry(3, Exponential(base=1, factor=1.5, cap=2, jitter=1)),
    ],
)
def test_stored_policy_round_trips(retry: Retry) -> None:
    assert Retry.from_json(retry.to_json()) == retry


@pytest.mark.parametrize(
    ("backoff", "stored"),
    [
        (Fixed(2), {"kind": "fixed", "delay": 2}),
        (Exponential(1, 3, 60, 0.5), {"kind": "exponential", "base": 1, "factor": 3, "cap": 60, "jitter": 0.5}),
        (Custom(10, 30), {"kind": "custom", "delays": [10, 30]}),
    ],
)
def test_stored_form_of_a_policy(backoff: Backoff, stored: dict[str, Any]) -> None:
    assert Retry(3, backoff, max_elapsed=90).to_json() == {"attempts": 3, "backoff": stored, "max_elapsed": 90}


def test_a_stored_policy_of_a_newer_release_may_have_unknown_options() -> None:
    stored = Retry(3, Fixed(2)).to_json() | {"budget": 10, "on": "OSError"}
    assert Retry.from_json(stored) == Retry(3, Fixed(2))


def test_a_stored_policy_of_an_older_release_may_lack_an_option() -> None:
    stored = Retry(3, Fixed(2)).to_json()
    del stored["max_elapsed"]
    assert Retry.from_json(stored) == Retry(3, Fixed(2))


@pytest.mark.parametrize("retry", [Retry(on=OSError), Retry(never=(KeyError,))])
def test_exception_classes_cannot_be_stored(retry: Retry) -> None:
    with pytest.raises(InvalidOption, match="the job's definition"):
        retry.to_json()


def test_a_stored_policy_keeps_the_jobs_own_exception_classes() -> None:
    job = Retry(5, Fixed(1), on=OSError, never=(ConnectionError,), max_elapsed=10)
    run = override_retry(job, Retry(2, Fixed(9)).to_json())
    assert run == Retry(2, Fixed(9), on=OSError, never=(ConnectionError,))


@pytest.mark.parametrize(
    "data",
    [
        None,
        "x",
        [],
        {},
        {"attempts": 3},
        {"backoff": {"kind": "fixed", "delay": 1}},
        {"attempts": 3, "backoff": None, "max_elapsed": None},
        {"attempts": 3, "backoff": {"kind": "quadratic"}, "max_elapsed": None},
        {"attempts": 3, "backoff": {"kind": "fixed", "delay": -1}, "max_elapsed": None},
        {"attempts": 3, "backoff": {"kind": "fixed", "speed": 1}, "max_elapsed": None},
        {"attempts": 3, "backoff": {"kind": "custom", "delays": 5}, "max_elapsed": None},
        {"attempts": 0, "backoff": {"kind": "fixed", "delay": 1}, "max_elapsed": None},
    ],
)
def test_rejects_corrupt_stored_policy(data: Any) -> None:
    with pytest.raises(InvalidOption):
        Retry.from_json(data)


# --- validation ------------------------------------------------------------------------------------------------------

BAD_DURATIONS: list[Any] = [
    -1,
    -0.0,
    math.nan,
    math.inf,
    -math.inf,
    1e300,
    10**400,
    True,
    "5",
    b"5",
    None,
    {},
    timedelta.max,
    timedelta.min,
    timedelta(seconds=-1),
    MAX_DURATION + 1,
]


@pytest.mark.parametrize("value", BAD_DURATIONS)
@pytest.mark.parametrize("make", [Fixed, Custom, lambda value: Custom(1, value)])
def test_backoff_rejects_invalid_duration(make: Callable[[Any], Any], value: Any) -> None:
    with pytest.raises(InvalidOption, match=r"to be a number of seconds .* \(or a timedelta\)"):
        make(value)


@pytest.mark.parametrize("value", [*BAD_DURATIONS[:-1], 0, 0.0])
@pytest.mark.parametrize("make", [lambda v: Exponential(base=v), lambda v: Exponential(cap=v)])
def test_exponential_rejects_nonpositive_duration(make: Callable[[Any], Any], value: Any) -> None:
    with pytest.raises(InvalidOption, match="of Exponential to be a number of seconds greater than 0"):
        make(value)


@pytest.mark.parametrize("factor", [0, 0.9, -2, 1_000.1, math.nan, math.inf, 1e300, True, "2", None])
def test_exponential_rejects_invalid_factor(factor: Any) -> None:
    with pytest.raises(InvalidOption, match="factor of Exponential to be a number from 1 to 1,000"):
        Exponential(factor=factor)


@pytest.mark.parametrize("jitter", [-0.1, 1.1, math.nan, math.inf, True, "0.1", None])
def test_exponential_rejects_invalid_jitter(jitter: Any) -> None:
    with pytest.raises(InvalidOption, match="jitter of Exponential to be a number from 0 to 1"):
        Exponential(jitter=jitter)


def test_exponential_rejects_cap_below_base() -> None:
    with pytest.raises(InvalidOption, match=r"cap of Exponential to be at least its base \(20 s\), got 10 s"):
        Exponential(base=20, cap=10)


@pytest.mark.parametrize("count", [0, 1_001, 10**6])
def test_custom_rejects_empty_or_too_many_delays(count: int) -> None:
    with pytest.raises(InvalidOption, match=f"1 to 1,000 delays for Custom, got {count}"):
        Custom(*([1] * count))


def test_bounds_are_inclusive() -> None:
    assert len(Custom(*([1] * 1_000)).delays) == 1_000
    assert (Retry(1).attempts, Retry(10_000).attempts) == (1, 10_000)
    assert Exponential(factor=1, jitter=1, base=MAX_DURATION, cap=MAX_DURATION).cap == MAX_DURATION


@pytest.mark.parametrize("attempts", [0, -1, 10_001, 10**9, True, "3", 2.5, 3.0, math.nan, None])
def test_attempts_must_be_an_integer_in_range(attempts: Any) -> None:
    with pytest.raises(InvalidOption, match="Expected attempts to be an integer from 1"):
        Retry(attempts)


@pytest.mark.parametrize("value", [*BAD_DURATIONS[:10], 0])
def test_max_elapsed_must_be_a_positive_duration(value: Any) -> None:
    with pytest.raises(InvalidOption, match="Expected max_elapsed to be"):
        Retry(max_elapsed=value)


@pytest.mark.parametrize("backoff", [None, 5, "fixed", Fixed, [1, 2], object()])
def test_rejects_unknown_backoff_type(backoff: Any) -> None:
    with pytest.raises(InvalidOption, match="Fixed"):
        Retry(backoff=backoff)


@pytest.mark.parametrize("classes", ["OSError", OSError(), [OSError], int, (OSError, 5), object()])
@pytest.mark.parametrize("option", ["on", "never"])
def test_on_and_never_take_exception_classes(option: str, classes: Any) -> None:
    with pytest.raises(InvalidOption, match=f"{option}= to be an exception class or a non-empty tuple"):
        Retry(**{option: classes})


def test_rejects_empty_on_tuple() -> None:
    with pytest.raises(InvalidOption, match="use attempts=1"):
        Retry(on=())


def test_error_message_never_includes_a_string_argument() -> None:
    with pytest.raises(InvalidOption) as raised:
        seconds("s3cr3t-value", "delay")
    assert "s3cr3t" not in str(raised.value)
    assert str(raised.value) == (
        "Expected delay to be a number of seconds from 0 to 31,536,000 (or a timedelta), got a value of type str."
    )


def test_policies_are_hashable_and_immutable() -> None:
    assert Retry(3, Fixed(1)) == Retry(3, Fixed(1))
    assert hash(Retry(3, Custom(1, 2))) == hash(Retry(3, Custom(1, 2)))
    with pytest.raises(AttributeError):
        Retry().attempts = 9  # type: ignore[misc]


def test_stored_policy_has_every_option_except_exception_classes() -> None:
    """Fail if a new option is not passed to runs and child processes."""
    assert Retry().to_json().keys() == {field.name for field in fields(Retry)} - {"on", "never"}
