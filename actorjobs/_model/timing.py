"""Compute a schedule's ticks and decide which of them create runs, without I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import lru_cache
from itertools import chain, count
from typing import Final, Literal, TypeAlias
from zoneinfo import ZoneInfo

from actorjobs._model.cron import Cron, load_zone
from actorjobs._support.clock import Duration, check_datetime, seconds
from actorjobs._support.validation import check_choice, normalize_name, set_fields
from actorjobs.errors import InvalidOption

Misfire: TypeAlias = Literal["one", "all", "skip"]
"""The policy for ticks that are more than 60 seconds overdue.

- `one`: Create a single run for the latest missed tick, unless another tick is on time.
- `all`: Create a run for each missed tick, up to the latest 100.
- `skip`: Create no runs for missed ticks.
"""
Overlap: TypeAlias = Literal["allow", "skip", "queue", "cancel_running"]
"""The policy for a tick that is due before the schedule's previous run has finished.

- `allow`: Create the new run anyway.
- `skip`: Skip the tick.
- `queue`: Create the new run once the previous run has finished.
- `cancel_running`: Cancel the previous run and create the new run.
"""

ON_TIME: Final = timedelta(seconds=60)
"""The maximum lateness before a tick counts as missed."""
MAX_CATCH_UP: Final = 100
"""The maximum number of missed ticks for which `misfire="all"` creates runs."""
MAX_COUNTED_TICKS: Final = 1000
"""The cap on the reported number of missed ticks."""
MAX_STEP_BACK: Final = timedelta(hours=3)
"""The largest step back of the clock that schedules wait out, as in Debian's cron.

A larger step counts as a correction, after which schedules restart from the new time.
"""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_cron = lru_cache(maxsize=10_000)(Cron)


@lru_cache(maxsize=10_000)
def _next_cron_tick(expression: str, tz: str, moment: datetime) -> datetime:
    """Return the next tick, cached because many schedules share an expression."""
    return _cron(expression, tz).next_after(moment)


class ScheduleState(StrEnum):
    """The state of a schedule.

    Attributes:
        ACTIVE: The schedule has a next tick. Its `start_at` may be in the future.
        PAUSED: The schedule creates no runs until it is resumed.
        ENDED: The schedule has no tick left before its `end_at`.
    """

    ACTIVE = "active"
    PAUSED = "paused"
    ENDED = "ended"


@dataclass(frozen=True, slots=True, init=False)
class Timing:
    """The timing of a schedule, as a cron expression or a fixed interval.

    Attributes:
        every: The interval in seconds.
        misfire: The policy for missed ticks.
        overlap: The policy for ticks that are due before the previous run has finished.
        jitter: The maximum extra delay of a run, in seconds.
        start_at: The inclusive lower bound of the ticks, and the origin of `every`.
        end_at: The exclusive upper bound of the ticks.
    """

    cron: str | None
    tz: str
    every: float | None
    misfire: Misfire
    overlap: Overlap
    jitter: float
    start_at: datetime | None
    end_at: datetime | None

    def __init__(
        self,
        *,
        cron: str | None = None,
        tz: str | ZoneInfo = "UTC",
        every: Duration | None = None,
        misfire: Misfire = "one",
        overlap: Overlap = "allow",
        jitter: Duration = 0.0,
        start_at: datetime | None = None,
        end_at: datetime | None = None,
    ) -> None:
        """Validate the options.

        Raises:
            InvalidOption: An option is invalid or conflicts with another.
        """
        if (cron is None) is (every is None):
            raise InvalidOption("Expected exactly one of cron= and every=, such as cron='0 7 * * *'.")
        zone_name = load_zone(tz).key
        if cron is None and zone_name != "UTC":
            raise InvalidOption("tz= requires cron=. An every= interval measures elapsed time and has no time zone.")
        set_fields(
            self,
            cron=normalize_name(cron),
            tz=zone_name,
            every=None if every is None else seconds(every, "every", low=1),
            misfire=check_choice(misfire, "misfire", Misfire),
            overlap=check_choice(overlap, "overlap", Overlap),
            jitter=seconds(jitter, "jitter", high=86400),
            start_at=None if start_at is None else check_datetime(start_at, "start_at"),
            end_at=None if end_at is None else check_datetime(end_at, "end_at"),
        )
        if self.start_at is not None and self.has_ended(self.start_at):
            raise InvalidOption(f"Expected end_at to be later than start_at ({start_at}), got {end_at}.")
        if cron is not None:
            _cron(cron, zone_name)

    def has_ended(self, moment: datetime) -> bool:
        """Return whether `moment` is at or after `end_at`."""
        return self.end_at is not None and moment >= self.end_at

    def next_after(self, moment: datetime) -> datetime:
        """Return the first tick after `moment`, in UTC, ignoring `end_at`."""
        if self.cron is None:
            return next(self.ticks_after(moment))
        return _next_cron_tick(self.cron, self.tz, self._skip_to_start(moment))

    def ticks_after(self, moment: datetime) -> Iterator[datetime]:
        """Iterate over all ticks after `moment`, in UTC, ignoring `end_at`."""
        moment = self._skip_to_start(moment)
        if self.every is None:
            return _cron(str(self.cron), self.tz).ticks_after(moment)
        step = timedelta(seconds=self.every)
        origin = self.start_at or _EPOCH
        return (origin + number * step for number in count((moment - origin) // step + 1))

    def _skip_to_start(self, moment: datetime) -> datetime:
        """Return `moment`, or the instant before `start_at` if that is later."""
        return moment if self.start_at is None else max(moment, self.start_at - timedelta.resolution)


@dataclass(frozen=True, slots=True, kw_only=True)
class TickPlan:
    """The plan for a schedule's due ticks.

    Attributes:
        runs: The scheduled time of each run to create.
        next_at: The next tick to process, unless it is past the schedule's end.
        missed: The number of ticks that create no run.
        is_held: Whether `next_at` is already due and is waiting for the previous run to
            finish.
    """

    runs: Sequence[datetime]
    next_at: datetime
    missed: int = 0
    is_held: bool = False


def plan(
    timing: Timing,
    first: datetime,
    now: datetime,
    *,
    is_active: bool,
    was_held: bool = False,
    is_expired: Callable[[datetime], bool] = lambda _: False,
) -> TickPlan:
    """Apply the misfire and overlap policies to the ticks from `first` to `now`.

    `is_active` means that the previous run has not finished. `was_held` means that
    `first` was on time but had to wait for the previous run. `is_expired` returns
    whether a tick's run would already have expired.
    """
    due, next_at, total = due_ticks(timing, first, now)
    # Only `overlap="queue"` holds ticks. With any other policy, `next_at` must have been moved back manually.
    was_held = was_held and timing.overlap == "queue"
    on_time = due if was_held else [tick for tick in due if now - tick <= ON_TIME]
    chosen = {"one": on_time or due[-1:], "all": due[-MAX_CATCH_UP:], "skip": on_time}[timing.misfire]
    if timing.has_ended(now):
        chosen = [tick for tick in chosen if now - tick <= ON_TIME]
    # This precedes the overlap policy, so that an expired tick neither waits for nor cancels a run.
    chosen = [tick for tick in chosen if not is_expired(tick)]
    waiting: list[datetime] = []
    match timing.overlap:
        case "allow":
            pass
        case "queue" if timing.misfire == "all" and chosen:
            waiting = [tick for tick in due if tick > chosen[0]]
            chosen = chosen[:1]
        case _:
            chosen = chosen[-1:]
    if chosen and is_active and timing.overlap == "queue":
        return TickPlan(runs=(), next_at=first, is_held=True)
    if is_active and timing.overlap == "skip":
        chosen = []
    missed = total - len(chosen) - len(waiting)
    return TickPlan(runs=chosen, next_at=waiting[0] if waiting else next_at, missed=missed, is_held=bool(waiting))


def due_ticks(timing: Timing, first: datetime, now: datetime) -> tuple[list[datetime], datetime, int]:
    """Return the ticks from `first` to `now`, the next tick, and the due tick count.

    After a long gap, only the latest ticks are returned and the count is a lower bound.
    A tick at or after `end_at` is never due.
    """
    if timing.end_at is not None:
        now = min(now, timing.end_at - timedelta.resolution)
    if first > now:
        return [], first, 0
    if (next_at := timing.next_after(first)) > now:
        return [first], next_at, 1
    due, next_at = _take_due(now, chain([first], timing.ticks_after(first)), MAX_COUNTED_TICKS)
    if len(due) < MAX_COUNTED_TICKS:
        return due, next_at, len(due)
    latest: list[datetime] = []
    span = timedelta(seconds=MAX_COUNTED_TICKS * (timing.every or 60.0))
    while not latest:
        latest, next_at = _take_due(now, timing.ticks_after(now - span))
        span *= 2
    return latest, next_at, MAX_COUNTED_TICKS


def _take_due(now: datetime, ticks: Iterator[datetime], limit: int | None = None) -> tuple[list[datetime], datetime]:
    """Return up to `limit` ticks that are due at `now`, and the tick after them."""
    due: list[datetime] = []
    while (tick := next(ticks)) <= now and len(due) != limit:
        due.append(tick)
    return due, tick
