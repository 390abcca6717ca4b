"""The state of one limit key: what it lets through now. Pure; times are microseconds since the epoch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

import orjson
from pydantic import TypeAdapter, ValidationError
from typing_extensions import TypedDict

from actorjobs._jobs.options.limits import MAX_LIMIT, Rule

SECOND = 1_000_000
PARTS = 200
"""A period is cut into 200 parts, so that the list of starts stays short. All starts in one part count as if they came
with the last of them."""


MARGIN, LONGEST_MARGIN = 0.02, 0.05
"""A start counts 2% longer than the period, but at most 0.05 seconds: a handler begins a moment after its run was
claimed, and that moment varies."""


class _State(TypedDict, total=False):
    """What is kept of a gate."""

    starts: list[tuple[int, int]]
    attempts: str
    until: int | None
    trial: int | None
    since: int


_STATE = TypeAdapter(_State)


@dataclass(slots=True, kw_only=True)
class Limiter:
    """`running` is the number of runs with this key that are at work."""

    rule: Rule
    running: int = 0
    now: int = 0
    starts: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """The starts of the last period: a time and a number of runs each."""
    attempts: str = ""
    """The last attempts, "1" for each that failed."""
    until: int | None = None
    """The end of a breaker's pause. It stays set until the trial after the pause has succeeded."""
    probe_started_at: int | None = None
    """When the trial has started."""
    since: int = 0
    """When the last successful trial has started. How attempts end that began before says nothing of today."""
    is_changed: bool = False

    @classmethod
    def load(cls, rule: Rule, text: str | None) -> Limiter:
        """The key begins anew if its state is damaged."""
        try:
            state = _STATE.validate_json(text or "{}")
        except ValidationError:
            state = _State()
        return cls(rule=rule, **cast("dict[str, Any]", state))

    def dump(self) -> str:
        return orjson.dumps({name: getattr(self, name) for name in _State.__annotations__}).decode()

    @property
    def available(self) -> int:
        """How many runs may start now."""
        rooms = [0 if self.rule.is_paused else MAX_LIMIT]
        if self.rule.concurrency is not None:
            rooms.append(self.rule.concurrency - self.running)
        if self.rule.rate is not None:
            rooms.append(self.rule.rate[0] - sum(count for _, count in self._counting()))
        if self.rule.breaker is not None and self.until is not None:
            rooms.append(0 if self._reopens_at > self.now else 1)
        return max(min(rooms), 0)

    @property
    def _reopens_at(self) -> int:
        """When a breaker lets the next run try. If the last trial takes longer than a pause, its worker may be gone."""
        pause = round(self.rule.breaker[2] * SECOND) if self.rule.breaker is not None else 0
        at = max(self.until or 0, 0 if self.probe_started_at is None else self.probe_started_at + pause)
        return at if at <= self.now + pause else self.now  # the clock was set back

    @property
    def available_at(self) -> int | None:
        """When the next run may start, None if that depends on the end of another."""
        if self.available > 0:
            return self.now
        at_once = self.rule.concurrency
        if self.rule.is_paused or (at_once is not None and self.running >= at_once):
            return None
        moments = [self._reopens_at] if self.until is not None and self._reopens_at > self.now else []
        if self.rule.rate is not None and (counting := self._counting()):
            limit, _ = self.rule.rate
            left = sum(count for _, count in counting)
            for at, count in counting:
                left -= count
                if left < limit:
                    moments.append(at + self._period)
                    break
        return max(moments, default=None)

    def _counting(self) -> list[tuple[int, int]]:
        """The starts that count for the rate. Those in the future are from before the clock was set back."""
        return [one for one in self.starts if self.now - self._period < one[0] < self.now + SECOND]

    @property
    def _period(self) -> int:
        """How long a start counts."""
        per = 0.0 if self.rule.rate is None else self.rule.rate[1]
        return round((per + min(MARGIN * per, LONGEST_MARGIN)) * SECOND)

    def take(self, count: int = 1, later: int = 0) -> None:
        """Count the start of so many runs, `later` microseconds from now."""
        self.running += count
        if self.until is not None:
            self.probe_started_at, self.is_changed = self.now, True
        if self.rule.rate is None:
            return
        part = max(round(self.rule.rate[1] * SECOND / PARTS), 1)
        self.starts, self.is_changed = self._counting(), True
        moment = max(self.now + later, self.starts[-1][0] if self.starts else 0)
        if self.starts and self.starts[-1][0] // part == moment // part:
            self.starts[-1] = (moment, self.starts[-1][1] + count)
        else:
            self.starts.append((moment, count))

    def record_outcome(self, started: int, *, has_failed: bool) -> None:
        """An attempt has ended that started then."""
        if self.rule.breaker is None or started < self.since:
            return
        after, of, pause = self.rule.breaker
        if self.until is None:
            self.attempts = (self.attempts + str(int(has_failed)))[-of:]
            if self.attempts.count("1") >= after:
                self.until = self.now + round(pause * SECOND)
        elif self.probe_started_at is None or started < self.probe_started_at:
            return  # only the trial decides
        elif has_failed:
            self.until, self.probe_started_at = self.now + round(pause * SECOND), None
        else:
            self.attempts, self.until, self.probe_started_at, self.since = "", None, None, started
        self.is_changed = True
