"""Checks the criteria by which callers choose runs, and makes a `RunFilter` of them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from typing import Any, TypeAlias, TypedDict

from actorjobs._jobs.policy import Guard
from actorjobs._model.run import RunFilter, RunState
from actorjobs._store.search.terms import parse_words
from actorjobs.errors import InvalidOption

MIN_RATE = 0.01
_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_HUNDRED_YEARS = 100 * 365 * 86400

States: TypeAlias = RunState | str | Sequence[RunState | str] | None


class Criteria(TypedDict, total=False):
    """The criteria of `list` and the bulk operations. All are optional.

    `job` may end with `*`: "mail*" stands for all jobs that begin with "mail". `search` has words, and phrases in
    quotes. Each has to be in the job, the payload, the idempotency key, a tag or the last error; upper and lower case
    are the same. `order_id:1042` also finds a field of the payload, at any depth. `payload` maps paths to texts:
    {"order.id": "1042"}. `since` and `until` limit the time of acceptance. `replayed` is True for runs that were
    replayed, False for the others. `error` is the id of an error group, or several. `jobs`, `queues` and `tenants`
    have whole names."""

    state: States
    job: str | None
    jobs: Sequence[str] | None
    queue: str | None
    queues: Sequence[str] | None
    tenant: str | None
    tenants: Sequence[str] | None
    tag: str | None
    since: datetime | None
    until: datetime | None
    ended_since: datetime | None
    parent: str | None
    batch: str | None
    search: str | None
    replayed: bool | None
    error: str | Sequence[str] | None
    worker: str | None
    idempotency_key: str | None
    payload: Mapping[str, str] | None


def run_filter(
    *,
    state: States = None,
    replayed: bool | None = None,
    payload: Mapping[str, str] | None = None,
    **criteria: Any,
) -> RunFilter:
    """A checked filter. `InvalidOption` for an unknown state or a time without a time zone."""
    times: dict[str, Any] = {name: to_utc(name, criteria.pop(name, None)) for name in ("since", "until", "ended_since")}
    lists: dict[str, Any] = {name: _names(name, criteria.pop(name, None)) for name in _LISTS}
    check_strings(**criteria)
    if criteria.get("job") == "*":
        raise InvalidOption(
            "job is '*', which every run would match: leave it out, or write how jobs begin, like mail*"
        )
    parse_words(criteria.get("search"))
    if not (replayed is None or isinstance(replayed, bool)):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise InvalidOption("replayed is True, False or None")
    for text in (*(payload or {}), *(payload or {}).values()):
        check_strings(payload=text)
    return RunFilter(state=_states(state), replayed=replayed, payload=payload, **lists, **times, **criteria)


_LISTS = ("jobs", "queues", "tenants", "error")


def _names(criterion: str, given: Any) -> tuple[str, ...] | None:
    """One name or several."""
    if given is None:
        return None
    is_one = isinstance(given, str) or not hasattr(given, "__iter__")
    names: tuple[Any, ...] = (given,) if is_one else tuple(given)
    for name in names:
        check_strings(**{criterion: name})
    return names


def check_strings(**words: object) -> None:
    """`InvalidOption` unless each is a string or None."""
    for name, word in words.items():
        if word is not None and not isinstance(word, str):
            raise InvalidOption(f"{name} is a string, not a value of type {type(word).__name__}")


def resolve_filter(where: RunFilter | None, criteria: Mapping[str, Any]) -> RunFilter:
    """A checked filter from what a bulk operation was given: a `RunFilter` or single criteria."""
    if where is None:
        unknown = criteria.keys() - {field.name for field in fields(RunFilter)}
        if unknown:
            raise InvalidOption(f"runs are not chosen by {sorted(unknown)[0]!r}: {', '.join(_CRITERIA)}")
        return run_filter(**criteria)
    if criteria:
        raise InvalidOption("give a RunFilter or single criteria, not both")
    if not isinstance(where, RunFilter):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise InvalidOption(f"the filter is an aj.RunFilter, not a value of type {type(where).__name__}")
    return run_filter(**{name: getattr(where, name) for name in _CRITERIA})


async def authorize_filter(guard: Guard, criteria: Criteria) -> RunFilter:
    """A checked filter. `PolicyDenied` unless these runs may be listed."""
    where = resolve_filter(None, criteria)
    await guard.runs(tenant=where.tenant, job=where.job, queue=where.queue)
    return where


def has_criteria(where: RunFilter) -> bool:
    """Whether the filter excludes any run."""
    return any(getattr(where, name) not in (None, "", {}) for name in _CRITERIA)


_CRITERIA = tuple(field.name for field in fields(RunFilter))


def to_utc(name: str, at: object) -> datetime | None:
    """The time in UTC. `InvalidOption` without a time zone."""
    if at is None:
        return None
    if not isinstance(at, datetime) or at.tzinfo is None:
        raise InvalidOption(f"{name} is a datetime with a time zone, like datetime.now(UTC) - timedelta(hours=1)")
    try:
        return at.astimezone(UTC)
    except OverflowError:
        raise InvalidOption(f"{name} lies outside the years that can be compared") from None


def parse_time(option: str, given: str, *, future: bool = False) -> datetime:
    """A time written as ISO 8601 with a time zone, a day (UTC), "now", or how long ago; with `future` how long from
    now. `InvalidOption` for anything else."""
    number, unit = given[:-1], given[-1:]
    if unit in _UNITS and number.isascii() and number.isdigit() and len(number) < 9:
        span = timedelta(seconds=min(int(number) * _UNITS[unit], _HUNDRED_YEARS))
        return datetime.now(UTC) + (span if future else -span)
    if given == "now":
        return datetime.now(UTC)
    today = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    if given in ("today", "yesterday"):
        return today - timedelta(days=given == "yesterday")
    try:
        at = datetime.fromisoformat(given)
        if len(given) == len("2026-01-31"):
            at = at.replace(tzinfo=UTC)
    except ValueError:
        at = None
    if at is None or at.tzinfo is None:
        raise InvalidOption(
            f"{option} takes a time with its zone like 2026-01-31T12:00Z, a day like 2026-01-31, or how long "
            f"{'from now' if future else 'ago'}, like 2h"
        )
    return at


def parse_rate(text: str | None) -> float | None:
    """Runs per second, written as `20` or `20/s`. `InvalidOption` for anything else."""
    if text is None:
        return None
    try:
        rate = float(text.removesuffix("/s"))
    except ValueError:
        rate = 0.0
    if not MIN_RATE <= rate < math.inf:
        raise InvalidOption(f"a rate is a number of runs per second, at least {MIN_RATE}, like 20 or 20/s")
    return rate


def _states(given: States) -> tuple[RunState, ...] | None:
    if given is None:
        return None
    words: Any = [given] if isinstance(given, str) else given
    try:
        return tuple(dict.fromkeys(RunState(word) for word in words))
    except (ValueError, TypeError):
        raise InvalidOption(f"a state is one of {', '.join(RunState)}") from None
