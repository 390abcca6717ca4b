"""Retry policies: how often a run is tried and how long it waits between attempts.

Durations are given as seconds or a `timedelta` and kept as float seconds. A policy that cannot work raises
`InvalidOption` when it is created, never when a run fails.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from typing import Any, Final, TypeAlias, cast

from actorjobs._support.clock import MAX_DURATION, Duration, is_between, seconds
from actorjobs._support.validation import check_integer, check_number, set_fields
from actorjobs.errors import InvalidOption, describe

ErrorTypes: TypeAlias = type[BaseException] | tuple[type[BaseException], ...]
"""What `isinstance` takes: one exception class or a tuple of them."""

MOST_ATTEMPTS: Final = 10_000
MOST_DELAYS: Final = 1_000


@dataclass(frozen=True, slots=True, init=False)
class Fixed:
    """Waits the same time after every failure."""

    delay: float

    def __init__(self, delay: Duration) -> None:
        set_fields(self, delay=seconds(delay, "the delay of Fixed"))

    def after(self, failures: int, random: Callable[[], float]) -> float:
        """Seconds to wait after failure number `failures`, counted from 1."""
        return self.delay


@dataclass(frozen=True, slots=True, init=False)
class Exponential:
    """Waits `base * factor ** (failures - 1)` seconds, at most `cap`, and up to `jitter` (a fraction) longer.

    Jitter only lengthens a delay. `cap` limits the delay before jitter.
    """

    base: float
    factor: float
    cap: float
    jitter: float

    def __init__(self, base: Duration = 15, factor: float = 2, cap: Duration = 3600, jitter: float = 0.1) -> None:
        set_fields(
            self,
            base=seconds(base, "the base of Exponential", positive=True),
            factor=check_number(factor, "the factor of Exponential", low=1, high=1000),
            cap=seconds(cap, "the cap of Exponential", positive=True),
            jitter=check_number(jitter, "the jitter of Exponential", low=0, high=1),
        )
        if self.cap < self.base:
            raise InvalidOption(
                f"the cap of Exponential ({self.cap:g} s) is below its base ({self.base:g} s): raise the cap"
            )

    def after(self, failures: int, random: Callable[[], float]) -> float:
        """Seconds to wait after failure number `failures`, counted from 1; `random()` lies in [0, 1)."""
        try:
            grown = self.base * self.factor ** (failures - 1)
        except OverflowError:
            grown = self.cap
        return min(grown, self.cap) * (1 + self.jitter * random())


@dataclass(frozen=True, slots=True, init=False)
class Custom:
    """Waits one delay after each failure in turn; the last one repeats."""

    delays: tuple[float, ...]

    def __init__(self, *delays: Duration) -> None:
        if not 1 <= len(delays) <= MOST_DELAYS:
            raise InvalidOption(
                f"Custom takes 1 to {MOST_DELAYS} delays, not {len(delays)}: write Custom(10, 30, 120)"
                " (the last one repeats)"
            )
        set_fields(self, delays=tuple(seconds(delay, f"delay {i} of Custom") for i, delay in enumerate(delays, 1)))

    def after(self, failures: int, random: Callable[[], float]) -> float:
        """Seconds to wait after failure number `failures`, counted from 1."""
        return self.delays[min(failures, len(self.delays)) - 1]


Backoff: TypeAlias = Fixed | Exponential | Custom
DEFAULT_BACKOFF: Final = Exponential()


@dataclass(frozen=True, slots=True, init=False)
class Retry:
    """How many attempts a run has (the first one counts) and how long it waits after each failure.

    `on` limits retries to these exception classes. `never` excludes classes, even those in `on`. No retry starts later
    than `max_elapsed` seconds after the run was accepted.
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
        set_fields(
            self,
            attempts=check_integer(
                attempts, "attempts", low=1, high=MOST_ATTEMPTS, hint="; the first attempt counts, so 1 means no retry"
            ),
            backoff=_check_backoff(backoff),
            on=None if on is None else _error_types(on, "on"),
            never=never if never == () else _error_types(never, "never"),
            max_elapsed=None if max_elapsed is None else seconds(max_elapsed, "max_elapsed", positive=True),
        )

    def delay(self, failures: int, error: BaseException, random: Callable[[], float]) -> float:
        """Seconds to wait after failure number `failures`, counted from 1; `random()` lies in [0, 1).

        An attribute `retry_after` of the exception (seconds or a timedelta) can lengthen the delay, never shorten it.
        """
        return max(self.backoff.after(failures, random), _retry_after(error))

    def allows(self, error: BaseException) -> bool:
        """Whether `on` and `never` allow a retry after this error."""
        cause = sole_error(error)
        return not isinstance(cause, self.never) and (self.on is None or isinstance(cause, self.on))

    def exceeds_max_elapsed(self, elapsed: float, delay: float) -> bool:
        """Whether a retry after another `delay` seconds would start later than `max_elapsed`."""
        return self.max_elapsed is not None and elapsed + delay > self.max_elapsed

    def to_json(self) -> dict[str, Any]:
        """The policy as JSON, to store it with a run. `InvalidOption` if `on` or `never` is set."""
        if self.on is not None or self.never != ():
            raise InvalidOption(
                "on= and never= cannot be stored with a run, because they are exception classes: "
                "set them in the retry= of the job's definition"
            )
        return {name: getattr(self, name) for name in _STORED} | {"backoff": _backoff_to_json(self.backoff)}

    @classmethod
    def from_json(cls, data: object) -> Retry:
        """The policy that `to_json` wrote; `InvalidOption` for anything else."""
        if not isinstance(data, Mapping):
            raise InvalidOption(f"a stored retry policy is a JSON object, not {describe(data)}")
        stored = cast("Mapping[str, Any]", data)
        try:
            kept = {name: stored[name] for name in _STORED if name in stored}  # an older release has written less
            kept |= {"attempts": stored["attempts"], "backoff": _backoff_from_json(stored["backoff"])}
            return cls(**kept)
        except (KeyError, TypeError, AttributeError):
            raise InvalidOption(
                f"a stored retry policy needs {', '.join(_STORED)} as Retry.to_json() writes them"
            ) from None

    def overridden_by(self, data: object) -> Retry:
        """The policy of a run that was dispatched with its own `retry=`. Only the exception classes are those of this
        one."""
        return replace(Retry.from_json(data), on=self.on, never=self.never)


_STORED = [field.name for field in fields(Retry) if field.name not in ("on", "never")]
"""What is stored with a run. JSON cannot hold exception classes."""


def sole_error(error: BaseException) -> BaseException:
    """The one exception inside an exception group that holds no other; `error` itself otherwise."""
    while len(parts := _parts(error)) == 1:
        error = parts[0]
    return error


def _parts(error: BaseException) -> tuple[BaseException, ...]:
    if not isinstance(error, BaseExceptionGroup):
        return ()
    return cast("BaseExceptionGroup[BaseException]", error).exceptions


def _retry_after(error: BaseException) -> float:
    try:
        value = getattr(sole_error(error), "retry_after", None)
        number = value.total_seconds() if isinstance(value, timedelta) else value
        is_valid = number != math.inf and is_between(number, 0, math.inf, above_low=True)
        return float(min(cast("float", number), MAX_DURATION)) if is_valid else 0.0
    except Exception:  # `retry_after` may be a property of the user's: if it raises, the run is retried all the same
        return 0.0


def _check_backoff(value: object) -> Backoff:
    if not isinstance(value, Fixed | Exponential | Custom):
        raise InvalidOption(f"backoff must be Fixed(...), Exponential(...) or Custom(...), not {describe(value)}")
    return value


def _error_types(value: object, what: str) -> ErrorTypes:
    classes = cast("tuple[object, ...]", value if isinstance(value, tuple) else (value,))
    if not classes or not all(isinstance(item, type) and issubclass(item, BaseException) for item in classes):
        raise InvalidOption(
            f"{what} must be an exception class or a tuple of them, as in {what}=(TimeoutError, OSError); "
            "to switch retries off use attempts=1"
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
    rest = {name: value for name, value in data.items() if name != "kind"}
    match data["kind"]:
        case "fixed":
            return Fixed(**rest)
        case "exponential":
            return Exponential(**rest)
        case "custom":
            return Custom(*rest["delays"])
        case _:
            raise InvalidOption("a stored backoff is fixed, exponential or custom")
