"""The life of a run as lines: its waits, its attempts with their steps, and the runs that they have dispatched."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final, TypeAlias

from markupsafe import Markup

from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._jobs.steps.names import RUN_WAIT, SLEEP, is_wait, message_name
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Attempt, HistoryEntry, Outcome, Run, RunState, StepRecord
from actorjobs.web._render import charts

FOLDED_SHARE: Final = 0.07
"""A long wait is drawn as this part of the width."""
LONG_WAIT: Final = 0.1
"""Longer than this part of all work is a long wait."""
MOST_ATTEMPTS: Final = 12
MOST_STEPS: Final = 25
LEAST_BETWEEN_TICKS: Final = 8.0
"""Percent of the width."""

Span: TypeAlias = tuple[datetime, datetime]

_ICONS: Final = {
    Outcome.RUNNING: ("now", "running"),
    Outcome.SUCCEEDED: ("good", "succeeded"),
    Outcome.FAILED: ("bad", "dead_lettered"),
    Outcome.TIMED_OUT: ("bad", "dead_lettered"),
    Outcome.LOST: ("bad", "dead_lettered"),
    Outcome.CANCELED: ("wait", "canceled"),
    Outcome.INTERRUPTED: ("wait", "retrying"),
    Outcome.SNOOZED: ("wait", "sleep"),
    Outcome.SUSPENDED: ("wait", "sleep"),
}
_CHILDREN: Final = {
    RunState.SUCCEEDED: ("good", "good"),
    RunState.DEAD_LETTERED: ("bad", "bad"),
    RunState.RUNNING: ("now", "going"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """One line of the timeline. `kind` is `good`, `bad`, `now`, `wait` or `kept`; a line of depth 1 belongs to the
    attempt above it. `run_id` is set for another run."""

    kind: str
    icon: str
    label: str
    parts: Sequence[tuple[str, datetime, datetime]] = ()
    note: str = ""
    took: str = ""
    depth: int = 0
    run_id: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """The lines, each with its picture, and the times above them."""

    lines: Sequence[tuple[Line, Markup]]
    axis: Markup
    is_folded: bool


def timeline(
    run: Run,
    attempts: Sequence[Attempt],
    steps: Sequence[StepRecord],
    children: Sequence[Run],
    history: Sequence[HistoryEntry],
    now: datetime,
    clock: Callable[[datetime], str],
) -> Timeline:
    """`clock` writes a time for people."""
    lines = [*_lines(run, attempts, steps, children, history, now)]
    end = now if run.state not in TERMINAL else max(run.finished_at or now, run.inserted_at)
    worked = [(one.started_at, min(one.ended_at or now, end)) for one in attempts if one.started_at]
    scale = _Scale((run.inserted_at, end), worked)
    folds = [(scale(a), scale(b)) for a, b in scale.folds]
    ticks = [(0.0, clock(run.inserted_at))]
    for at in sorted({moment for fold in scale.folds for moment in fold}):
        if ticks[-1][0] + LEAST_BETWEEN_TICKS <= scale(at) <= 100 - LEAST_BETWEEN_TICKS:
            ticks.append((scale(at), clock(at)))
    return Timeline(
        lines=[
            (line, charts.track([(kind, scale(a), scale(b)) for kind, a, b in line.parts], folds)) for line in lines
        ],
        axis=charts.axis(ticks),
        is_folded=bool(folds),
    )


class _Scale:
    """Maps times to percents of the width. Long waits, in which no attempt worked, are drawn short."""

    def __init__(self, whole: Span, worked: Sequence[Span]) -> None:
        self._begin, self._end = whole
        gaps, at = list[Span](), self._begin
        for began, ended in sorted(worked):
            gaps.append((at, began))
            at = max(at, ended)
        gaps.append((at, self._end))
        busy = (self._end - self._begin) - sum((max(b - a, timedelta()) for a, b in gaps), timedelta())
        self.folds = [(a, b) for a, b in gaps if busy and b - a > LONG_WAIT * busy]
        drawn = (self._end - self._begin - sum((b - a for a, b in self.folds), timedelta())).total_seconds()
        self._folded = drawn * FOLDED_SHARE / max(1 - FOLDED_SHARE * len(self.folds), FOLDED_SHARE)
        self._drawn = (drawn + self._folded * len(self.folds)) or 1.0

    def __call__(self, at: datetime) -> float:
        at = min(max(at, self._begin), self._end)
        drawn = (at - self._begin).total_seconds()
        for a, b in self.folds:
            if at > a:
                passed = (min(at, b) - a).total_seconds()
                drawn -= passed * (1 - self._folded / (b - a).total_seconds())
        return 100 * drawn / self._drawn


def _lines(
    run: Run,
    attempts: Sequence[Attempt],
    steps: Sequence[StepRecord],
    children: Sequence[Run],
    history: Sequence[HistoryEntry],
    now: datetime,
) -> Iterator[Line]:
    at = run.inserted_at
    why = ("queued", "Waited for a slot", "")
    if history and history[0].state is RunState.SCHEDULED:
        why = ("scheduled", "Waited until it was due", "")
    left_out = len(attempts) - MOST_ATTEMPTS
    for index, attempt in enumerate(attempts):
        began = max(attempt.started_at or at, at)
        ended = max(attempt.ended_at or now, began)
        if left_out > 0 and 1 <= index <= left_out:
            if index == 1:
                yield Line(kind="wait", icon="retrying", label=f"{left_out} more attempts")
        else:
            yield from _wait(why, at, began)
            yield _attempt(attempt, began, ended)
            yield from _inside(attempt, began, ended, steps, children, now)
        at, why = ended, _why_it_waited(attempt, steps, began)
    if run.state not in TERMINAL and run.state is not RunState.RUNNING:
        yield from _wait((why[0], why[1].replace("Waited", "Waits").replace("Slept", "Sleeps"), why[2]), at, now)


def _wait(why: tuple[str, str, str], began: datetime, ended: datetime) -> Iterator[Line]:
    icon, label, note = why
    if ended > began:
        parts = [("wait", began, ended)]
        yield Line(kind="wait", icon=icon, label=label, note=note, parts=parts, took=format_duration(ended - began))


def _why_it_waited(attempt: Attempt, steps: Sequence[StepRecord], began: datetime) -> tuple[str, str, str]:
    """What the run waits for after this attempt: an icon, words, and a note."""
    match attempt.outcome:
        case Outcome.SNOOZED | Outcome.SUSPENDED:
            return _sleep(steps, began, attempt.ended_at)
        case Outcome.SUCCEEDED | Outcome.CANCELED:
            return "queued", "Was over", "until somebody started it again"
        case Outcome.LOST | Outcome.INTERRUPTED:
            return "retrying", "Waited for another worker", ""
        case _:
            return "retrying", "Waited to try again", ""


def _sleep(steps: Sequence[StepRecord], began: datetime, ended: datetime | None) -> tuple[str, str, str]:
    """Its cause was recorded by the attempt, or when the message came for which it waited."""
    causes = [one for one in steps if one.at and (one.name.startswith(SLEEP) or is_wait(one.name))]
    own = [one for one in causes if one.at and ended and began <= one.at <= ended]
    came = [one for one in causes if one.at and ended and one.at > ended and is_wait(one.name)]
    for cause in (own[-1:] or came)[:1]:
        if cause.name.startswith(RUN_WAIT):
            return "queued", "Waited for another run", ""
        if is_wait(cause.name):
            return "queued", f"Waited for {message_name(cause.name)}", ""
    return "sleep", "Slept", ""


def _attempt(attempt: Attempt, began: datetime, ended: datetime) -> Line:
    kind, icon = _ICONS[attempt.outcome]
    note = attempt.error.name if attempt.error else "" if kind in ("good", "now") else attempt.outcome.replace("_", " ")
    return Line(
        kind=kind,
        icon=icon,
        label=f"Attempt {attempt.number}",
        note=note,
        parts=[("attempt", began, ended)],
        took=format_duration(ended - began),
    )


def _inside(
    attempt: Attempt,
    began: datetime,
    ended: datetime,
    steps: Sequence[StepRecord],
    children: Sequence[Run],
    now: datetime,
) -> Iterator[Line]:
    """The steps of an attempt, and the runs that it has dispatched. Only the end of a step is on record: it began when
    the one before was over."""
    own = [one for one in steps if one.at and "(" not in one.name]
    kept = [one.name for one in own if one.at and one.at < began]
    if kept:
        more = f" and {len(kept) - 3} more" if len(kept) > 3 else ""
        parts = [("keep", began, began)]
        yield Line(kind="kept", icon="kept", label=", ".join(kept[:3]) + more, note="kept", parts=parts, depth=1)
    found: list[tuple[datetime, Line]] = []
    at = began
    for step in own:
        if step.at is not None and began <= step.at <= ended:
            is_bad = step.error is not None
            kind, icon, note = ("bad", "dead_lettered", "caught") if is_bad else ("good", "succeeded", "")
            parts, took = [(kind, at, step.at)], format_duration(step.at - at)
            found.append((at, Line(kind=kind, icon=icon, label=step.name, note=note, parts=parts, took=took, depth=1)))
            at = step.at
    if own and attempt.error is not None and attempt.error.frames and ended > at:
        # A step that makes the attempt fail is not on record: its function is where the error came from.
        name, parts = attempt.error.frames[-1].function, [("bad", at, ended)]
        line = Line(
            kind="bad", icon="dead_lettered", label=name, parts=parts, took=format_duration(ended - at), depth=1
        )
        found.append((at, replace(line, note=attempt.error.name)))
    found += [(one.inserted_at, _child(one, now)) for one in children if began <= one.inserted_at <= ended]
    found.sort(key=lambda one: one[0])
    yield from (line for _, line in found[:MOST_STEPS])
    if len(found) > MOST_STEPS:
        yield Line(kind="kept", icon="kept", label=f"{len(found) - MOST_STEPS} more", depth=1)


def _child(run: Run, now: datetime) -> Line:
    kind, part = _CHILDREN.get(run.state, ("wait", "wait"))
    began, ended = run.attempted_at, run.finished_at or now
    parts = [("wait", run.inserted_at, began or ended)]
    if began is not None:
        parts.append((part, began, ended))
    took = format_duration(ended - (began or run.inserted_at))
    return Line(
        kind=kind, icon=run.state, label=run.job, note="its own run", parts=parts, took=took, depth=1, run_id=run.id
    )
