"""Track the remaining capacity of a limit key.

This module does no I/O. All times are in microseconds since the epoch.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache
from typing import Any, cast

import orjson
from pydantic import TypeAdapter, ValidationError
from typing_extensions import TypedDict

from actorjobs._jobs.options.limits import MAX_LIMIT, MAX_PERIOD, Rule

SECOND = 1_000_000
BUCKETS_PER_PERIOD = 200
"""The number of buckets per rate period, which caps the size of `Limiter.starts`.

Every run in a bucket is assigned the start time of the bucket's latest run.
"""


MARGIN = 0.02
"""The safety margin added to the rate window, as a fraction of the period.

The margin covers the variable delay between a claim and the start of its handler.
"""
MAX_MARGIN = 0.05
"""The upper bound for the margin, in seconds."""


class _State(TypedDict, total=False):
    """The stored fields of a limiter. Each key must be an attribute of `Limiter`."""

    starts: list[tuple[int, int]]
    attempts: str
    until: int | None
    probe_started_at: int | None
    since: int
    pause: tuple[int, int] | None


@cache
def _state_adapter() -> TypeAdapter[_State]:
    return TypeAdapter(_State)


@dataclass(slots=True, kw_only=True)
class Limiter:
    """The concurrency, rate and circuit breaker state of one limit key.

    `running` (the number of running runs with this key), `now`, and `next_cost` are not stored.
    """

    rule: Rule
    running: int = 0
    now: int = 0
    next_cost: int = 1
    """The number of units that the next run needs."""
    starts: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """The starts within the last period, as `(time, units)` pairs."""
    attempts: str = ""
    """The most recent attempts, with "1" for a failure and "0" for a success."""
    until: int | None = None
    """The end of the breaker's pause. It stays set until a half-open probe succeeds."""
    probe_started_at: int | None = None
    """The start time of the current half-open probe."""
    since: int = 0
    """The start time of the last successful probe.

    Attempts that started earlier are ignored, because their outcomes are outdated.
    """
    pause: tuple[int, int] | None = None
    """The start and the end of the pause that a handler has asked for. See also `PAUSE_MARKER`."""
    is_changed: bool = False
    is_used: bool = False
    """Whether a run has started since the state was loaded."""

    @classmethod
    def load(cls, rule: Rule, text: str | None, running: int = 0, now: int = 0) -> Limiter:
        """Restore a limiter from its stored state, or reset it if that is corrupt."""
        try:
            state = _state_adapter().validate_json(text or "{}")
        except ValidationError:
            state = _State()
        limiter = cls(rule=rule, running=running, now=now, **cast("dict[str, Any]", state))
        # A pause that starts in the future was recorded before the clock was set back.
        if now and limiter.pause is not None and not limiter.pause[0] - SECOND < now < limiter.pause[1]:
            limiter.end_pause()
        return limiter

    def dump(self) -> str | None:
        """Return the state to store, or `None` if it equals the state of a new key."""
        state = {name: getattr(self, name) for name in _State.__annotations__}
        return orjson.dumps(state).decode() if any(state.values()) else None

    @property
    def available(self) -> int:
        """The number of runs that may start now, if each costs `next_cost`."""
        cost = self.cap(self.next_cost)
        if self.rule.rate is None or cost == 0:
            return self.slots
        return min(self.slots, self.budget // cost)

    @property
    def used(self) -> int:
        """The number of units that were charged within the rate window."""
        return sum(units for _, units in self._recent_starts())

    @property
    def budget(self) -> int:
        """The number of units that the rate limit has left, or 0 if there is none."""
        return 0 if self.rule.rate is None else max(self.rule.rate[0] - self.used, 0)

    def cap(self, cost: int) -> int:
        """Reduce a cost to one whole window, because a run that needed more could never start."""
        return cost if self.rule.rate is None else min(cost, self.rule.rate[0])

    @property
    def slots(self) -> int:
        """The number of runs that may start now, apart from the rate limit."""
        if self.rule.is_paused or self.pause is not None:
            return 0
        slots = MAX_LIMIT
        if self.rule.concurrency is not None:
            slots = min(slots, self.rule.concurrency - self.running)
        if self.rule.breaker is not None and self.until is not None:
            probes = 0 if self._next_probe_at > self.now else 1
            slots = min(slots, probes)
        return max(slots, 0)

    @property
    def waits_for_running(self) -> bool:
        """Whether the end of a running run may free capacity, as a slot or as a successful probe."""
        is_full = self.rule.concurrency is not None and self.running >= self.rule.concurrency
        return is_full or self.probe_started_at is not None

    @property
    def _next_probe_at(self) -> int:
        """The time at which the breaker allows the next probe.

        If a probe takes longer than the breaker's pause, another probe is allowed,
        because the first probe's worker may have died.
        """
        pause = round(self.rule.breaker[2] * SECOND) if self.rule.breaker is not None else 0
        probe_ends_at = 0 if self.probe_started_at is None else self.probe_started_at + pause
        at = max(self.until or 0, probe_ends_at)
        if at > self.now + pause:  # The clock was set back.
            return self.now
        return at

    @property
    def available_at(self) -> int | None:
        """The time at which the next run may start.

        It is `None` if an operator has paused the key, or a running run has to finish first.
        """
        if self.available > 0:
            return self.now
        concurrency = self.rule.concurrency
        if self.rule.is_paused or (concurrency is not None and self.running >= concurrency):
            return None
        moments = [] if self.pause is None else [self.pause[1]]
        if self.until is not None and self._next_probe_at > self.now:
            moments.append(self._next_probe_at)
        if self.rule.rate is not None:
            recent = self._recent_starts()
            excess = sum(units for _, units in recent) + self.cap(self.next_cost) - self.rule.rate[0]
            for at, units in recent:
                if excess <= 0:
                    break
                excess -= units
                moments.append(at + self._period)
        return max(moments, default=None)

    def _recent_starts(self) -> list[tuple[int, int]]:
        """Return the starts within the current rate window.

        Starts in the future are ignored, because they were recorded before the clock
        was set back.
        """
        return [start for start in self.starts if self.now - self._period < start[0] < self.now + SECOND]

    @property
    def _period(self) -> int:
        """The length of the sliding rate window, including the margin."""
        per = 0.0 if self.rule.rate is None else self.rule.rate[1]
        return round((per + min(MARGIN * per, MAX_MARGIN)) * SECOND)

    def take(self, count: int = 1, delay: int = 0, units: int | None = None) -> None:
        """Record that `count` runs start `delay` microseconds from now, using `units` in total or else one each."""
        self.running += count
        self.is_used = True
        if self.until is not None:
            self.probe_started_at = self.now
            self.is_changed = True
        if self.rule.rate is None:
            return
        bucket = max(round(self.rule.rate[1] * SECOND / BUCKETS_PER_PERIOD), 1)
        self.starts = self._recent_starts()
        self.is_changed = True
        if units is None:
            units = count
        last_at, last_units = self.starts[-1] if self.starts else (0, 0)
        moment = max(self.now + delay, last_at)
        if self.starts and last_at // bucket == moment // bucket:
            self.starts[-1] = (moment, last_units + units)
        else:
            self.starts.append((moment, units))

    def record_outcome(self, started: int, *, failed: bool) -> None:
        """Update the circuit breaker with an attempt that began at `started`."""
        if self.rule.breaker is None or started < self.since:
            return
        threshold, window, pause = self.rule.breaker
        if self.until is None:
            self.attempts = (self.attempts + str(int(failed)))[-window:]
            if self.attempts.count("1") >= threshold:
                self.until = self.now + round(pause * SECOND)
        elif self.probe_started_at is None or started < self.probe_started_at:
            return  # Only the probe can close or reopen the breaker.
        elif failed:
            self.until = self.now + round(pause * SECOND)
            self.probe_started_at = None
        else:
            self.close_breaker()
            self.since = started
        self.is_changed = True

    def pause_for(self, seconds: float) -> None:
        """Keep runs from starting for this long, or until an earlier pause ends if that is later."""
        end = self.now + round(min(seconds, MAX_PERIOD) * SECOND)
        if self.pause is None or end > self.pause[1]:
            self.pause = (self.now, end)
            self.is_changed = True

    def end_pause(self) -> None:
        self.pause = None
        self.is_changed = True

    def close_breaker(self) -> None:
        self.attempts = ""
        self.until = None
        self.probe_started_at = None
        self.is_changed = True
