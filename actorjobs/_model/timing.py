"""When a schedule ticks, and which of its ticks make a run. Pure: the store and the workers do the rest."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import chain, count
from typing import Final, Literal, TypeAlias

from actorjobs._model.cron import Cron
from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_choice, set_fields
from actorjobs.errors import InvalidOption

Misfire: TypeAlias = Literal["one", "all", "skip"]
Overlap: TypeAlias = Literal["allow", "skip", "queue", "cancel_running"]

ON_TIME: Final = timedelta(seconds=60)
"""A tick that is no later than this has not been missed."""
MAX_CATCH_UP: Final = 100
"""The most missed ticks for which `misfire="all"` makes runs."""
MOST_COUNTED: Final = 1000
"""Missed ticks are counted up to this number."""

_ORIGIN: Final = datetime(1970, 1, 1, tzinfo=UTC)
_cron = lru_cache(maxsize=10_000)(Cron)


@lru_cache(maxsize=10_000)
def _next_of_cron(expression: str, tz: str, moment: datetime) -> datetime:
    """Many schedules have the same times."""
    return _cron(expression, tz).next_after(moment)


@dataclass(frozen=True, slots=True, init=False)
class Timing:
    """When a schedule ticks: by a cron expression in a time zone, or `every` so many seconds.

    `misfire` and `overlap` say what happens to ticks that were missed, and to those that come while the last run is not
    over. `jitter` is the longest delay of a run, in seconds.
    """

    cron: str | None
    tz: str
    every: float | None
    misfire: Misfire
    overlap: Overlap
    jitter: float

    def __init__(
        self,
        *,
        cron: str | None = None,
        tz: str = "UTC",
        every: Duration | None = None,
        misfire: Misfire = "one",
        overlap: Overlap = "allow",
        jitter: Duration = 0.0,
    ) -> None:
        """`InvalidOption` for what cannot work."""
        if (cron is None) is (every is None):
            raise InvalidOption("a schedule needs either cron= or every=, as in cron='0 7 * * *'")
        if cron is None and tz != "UTC":
            raise InvalidOption("tz= goes with cron=: every= counts real time, which is the same everywhere")
        set_fields(
            self,
            cron=cron,
            tz=tz,
            every=None if every is None else seconds(every, "every", low=1),
            misfire=check_choice(misfire, "misfire", Misfire),
            overlap=check_choice(overlap, "overlap", Overlap),
            jitter=seconds(jitter, "jitter", high=86400),
        )
        if cron is not None:
            _cron(cron, tz)

    def next_after(self, moment: datetime) -> datetime:
        """The first tick later than `moment`, in UTC."""
        return next(self.ticks_after(moment)) if self.cron is None else _next_of_cron(self.cron, self.tz, moment)

    def ticks_after(self, moment: datetime) -> Iterator[datetime]:
        """All ticks later than `moment`, in UTC."""
        if self.every is None:
            return _cron(str(self.cron), self.tz).ticks_after(moment)
        step = timedelta(seconds=self.every)
        return (_ORIGIN + number * step for number in count((moment - _ORIGIN) // step + 1))


@dataclass(frozen=True, slots=True, kw_only=True)
class TickPlan:
    """What to do about the ticks of a schedule that are due.

    `runs` has the nominal time of each run to make, `missed` the number of ticks that make none. The schedule goes on
    with `next_at`; if `is_held`, that tick is due and waits for the end of the last run.
    """

    runs: Sequence[datetime]
    next_at: datetime
    missed: int = 0
    is_held: bool = False


def plan(timing: Timing, first: datetime, now: datetime, *, is_active: bool, was_held: bool = False) -> TickPlan:
    """Decide about all ticks from `first` to `now`. `is_active`: the last run is not over. `was_held`: `first` was on
    time, but had to wait for the run before."""
    due, next_at, total = due_ticks(timing, first, now)
    was_held = was_held and timing.overlap == "queue"  # else somebody has set `next_at` back by hand
    punctual = due if was_held else [tick for tick in due if now - tick <= ON_TIME]
    chosen = {"one": punctual or due[-1:], "all": due[-MAX_CATCH_UP:], "skip": punctual}[timing.misfire]
    waiting: list[datetime] = []
    match timing.overlap:
        case "allow":
            pass
        case "queue" if timing.misfire == "all":
            chosen, waiting = chosen[:1], chosen[1:]
        case _:
            chosen = chosen[-1:]
    if chosen and is_active and timing.overlap == "queue":
        return TickPlan(runs=(), next_at=first, is_held=True)
    if is_active and timing.overlap == "skip":
        chosen = []
    missed = total - len(chosen) - len(waiting)
    return TickPlan(runs=chosen, next_at=waiting[0] if waiting else next_at, missed=missed, is_held=bool(waiting))


def due_ticks(timing: Timing, first: datetime, now: datetime) -> tuple[list[datetime], datetime, int]:
    """The ticks from `first` to `now`, the one that follows, and their number. After a long time only the latest ticks
    are listed, and there may have been more."""
    if (next_at := timing.next_after(first)) > now:
        return [first], next_at, 1
    due, next_at = _until(now, chain([first], timing.ticks_after(first)), MOST_COUNTED)
    if len(due) < MOST_COUNTED:
        return due, next_at, len(due)
    latest, span = list[datetime](), timedelta(seconds=MOST_COUNTED * (timing.every or 60.0))
    while not latest:
        latest, next_at = _until(now, timing.ticks_after(now - span))
        span *= 2
    return latest, next_at, MOST_COUNTED


def _until(now: datetime, ticks: Iterator[datetime], most: int | None = None) -> tuple[list[datetime], datetime]:
    """At most so many of the ticks up to `now`, and the one that follows."""
    due: list[datetime] = []
    while (tick := next(ticks)) <= now and len(due) != most:
        due.append(tick)
    return due, tick
