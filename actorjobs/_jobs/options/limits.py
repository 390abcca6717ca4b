"""Limits of jobs and queues: how many runs may work at once, and how many may start in a period.

A limit counts for a key. Runs with the same key share it, whatever their job, queue or host.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, fields, replace
from inspect import iscoroutinefunction
from typing import Any, Final, TypeAlias, cast

from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_integer, set_fields
from actorjobs.errors import InvalidOption, describe

By: TypeAlias = str | tuple[str, ...] | Callable[[Any], object]
"""A field of the payload, "tenant", several of these, or a function of the payload."""

MAX_LIMIT: Final = 1_000_000
MOST_PER_JOB: Final = 5
MAX_VALUE_LENGTH: Final = 40
"""Longer values of `by=` are kept as a digest."""
MAX_PERIOD: Final = 31 * 86400.0

_KEY = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:/-]{0,39}")


@dataclass(frozen=True, slots=True, init=False)
class Limit:
    """What all limits have: the key that they count for.

    `key` is a fixed name, as in `key="crm-api"`. `by` gives each value a limit of its own: a field of the payload, as
    in `by="customer_id"`, `by="tenant"`, several, as in `by=("tenant", "customer_id")`, or a function of the payload,
    which gets a dict if the job takes plain parameters. Runs for which a value is None have no limit. With both, `key`
    is the name of these values; without a `key`, it is the name of the field or function. With neither, the limit
    counts for the job or queue that has it.
    """

    key: str | None
    by: By | None

    @property
    def fields(self) -> frozenset[str]:
        """The fields that it counts by."""
        return frozenset(field_names(self.by))

    def _set_key(self, key: str | None, by: By | None) -> None:
        by = None if by is None else check_by(by)
        own = "/".join(field_names(by)) or getattr(by, "__name__", "")
        named = own if key is None else key
        if by is not None or key is not None:
            check_key(named, hint=" (a lambda has no name of its own)" if named == "<lambda>" else "")
        set_fields(self, key=named or None, by=by)


def field_names(by: By | None) -> tuple[str, ...]:
    """The fields that `by` names."""
    if by is None or callable(by):
        return ()
    return (by,) if isinstance(by, str) else by


def check_by(value: object, name: str = "by") -> By:
    """`value` if it can tell runs apart; `InvalidOption` otherwise. Lists become tuples."""
    if iscoroutinefunction(value):
        raise InvalidOption(f"{name}= takes a plain function: `async def` cannot tell the limit of a run")
    is_list = isinstance(value, list | tuple)
    names = tuple(cast("Iterable[object]", value)) if is_list else (value,)
    if callable(value) or (names and all(isinstance(one, str) and one for one in names)):
        return cast("By", names) if is_list else cast("By", value)
    raise InvalidOption(f"{name}= takes the name of a field, 'tenant', several names, or a function of the payload")


def check_key(value: object, name: str = "key", *, hint: str = "") -> str:
    """`value` if it can be the key of a limit; `InvalidOption` otherwise."""
    if isinstance(value, str) and _KEY.fullmatch(value):
        return value
    raise InvalidOption(f"{name}= has 1 to 40 letters, digits and _ . : / -, as in key='crm-api'{hint}")


def check_setting(key: object) -> str:
    """`key` if it can be the key of a limit or the name of several; `InvalidOption` otherwise."""
    name, has_value, value = key.partition("=") if isinstance(key, str) else ("", "", "")
    if _KEY.fullmatch(name) and bool(has_value) == bool(value):
        return cast("str", key)
    raise InvalidOption(
        "a limit has a key as `limits list` shows it: crm-api, customer_id=42, customer_id or tenant=acme"
    )


@dataclass(frozen=True, slots=True, init=False)
class Concurrency(Limit):
    """At most `limit` runs with the same key at once, as in `Concurrency(2, by="customer_id")`. See `Limit`."""

    limit: int

    def __init__(self, limit: int, *, by: By | None = None, key: str | None = None) -> None:
        set_fields(self, limit=check_integer(limit, "limit", low=1, high=MAX_LIMIT))
        self._set_key(key, by)


@dataclass(frozen=True, slots=True, init=False)
class Rate(Limit):
    """At most `limit` runs with the same key start in any `per` seconds, as in `Rate(10, per=1, key="crm-api")`. See
    `Limit`."""

    limit: int
    per: float

    def __init__(self, limit: int, *, per: Duration = 1.0, by: By | None = None, key: str | None = None) -> None:
        set_fields(
            self,
            limit=check_integer(limit, "limit", low=1, high=MAX_LIMIT),
            per=seconds(per, "per", low=0.01, high=MAX_PERIOD),
        )
        self._set_key(key, by)


@dataclass(frozen=True, slots=True, init=False)
class Breaker(Limit):
    """Pauses all runs with the same key for `pause` seconds when `after` of the last `of` attempts have failed. Then
    one run tries. If it succeeds, the others go on; if it fails, there is another pause. See `Limit`."""

    after: int
    of: int
    pause: float

    def __init__(
        self, *, key: str | None = None, by: By | None = None, after: int = 10, of: int = 20, pause: Duration = 60.0
    ) -> None:
        set_fields(
            self,
            of=check_integer(of, "of", low=1, high=1000),
            after=check_integer(after, "after", low=1, high=1000),
            pause=seconds(pause, "pause", low=0.01, high=MAX_PERIOD),
        )
        if after > of:
            raise InvalidOption(f"after={after} of the last {of} attempts can never fail: make `of` at least as large")
        self._set_key(key, by)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """All limits of one key. `rate` is a number of runs and the seconds in which they may start. `is_paused` lets no
    run start."""

    is_paused: bool | None = None

    concurrency: int | None = None
    rate: tuple[int, float] | None = None
    breaker: tuple[int, int, float] | None = None
    """`after`, `of` and `pause` of a `Breaker`."""

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value is not None}

    @classmethod
    def from_json(cls, data: Any) -> Rule:
        """The rule that `to_json` wrote; `InvalidOption` for anything else."""
        try:
            paused, at_once, rate, breaker = (data.get(one.name) for one in fields(cls))
            return cls(
                is_paused=None if paused is None else bool(paused),
                concurrency=None if at_once is None else check_integer(at_once, "concurrency", low=0, high=MAX_LIMIT),
                rate=None if rate is None else limit_to_rule(Rate(rate[0], per=rate[1])).rate,
                breaker=None
                if breaker is None
                else limit_to_rule(Breaker(after=breaker[0], of=breaker[1], pause=breaker[2])).breaker,
            )
        except (AttributeError, LookupError, TypeError):
            raise InvalidOption("this is not a limit as Rule.to_json() writes it") from None

    def overridden_by(self, other: Rule | None) -> Rule:
        """This rule, where `other` does not replace it."""
        return self if other is None else replace(self, **other.to_json())

    def __str__(self) -> str:
        parts = ["paused"] if self.is_paused else []
        if self.concurrency is not None:
            parts.append(f"{self.concurrency} at once")
        if self.rate is not None:
            parts.append(f"{self.rate[0]} in {self.rate[1]:g} s")
        if self.breaker is not None:
            parts.append("pause of {2:g} s after {0} failures of {1}".format(*self.breaker))
        return ", ".join(parts) or "no limit"


def limit_to_rule(limit: Limit) -> Rule:
    """A single limit as the rule of its key."""
    match limit:
        case Concurrency():
            return Rule(concurrency=limit.limit)
        case Rate():
            return Rule(rate=(limit.limit, limit.per))
        case Breaker():
            return Rule(breaker=(limit.after, limit.of, limit.pause))
        case _:
            raise InvalidOption(f"limits are Concurrency, Rate and Breaker, not {describe(limit)}")


def check_limits(value: object, name: str) -> tuple[Limit, ...]:
    """A limit or several as a tuple; `InvalidOption` for anything else."""
    given = list(cast("Iterable[object]", value)) if isinstance(value, list | tuple) else [value]
    for one in given:
        if not isinstance(one, Limit):
            raise InvalidOption(f"{name} takes Concurrency, Rate and Breaker, as in {name}=[Concurrency(2)]")
    if len(given) > MOST_PER_JOB:
        raise InvalidOption(f"{name} takes at most {MOST_PER_JOB} limits")
    return tuple(cast("list[Limit]", given))
