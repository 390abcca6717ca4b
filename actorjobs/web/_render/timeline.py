"""Build the timeline of a run from its attempts, waits, steps and child runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple, TypeAlias

from markupsafe import Markup

from actorjobs._admin.diagnostics.durable import find_open_entries
from actorjobs._admin.diagnostics.explain import find_resumptions, format_duration
from actorjobs._model.durable import STEP_KINDS, StepKind, StepRecord, StepState
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Attempt, HistoryEntry, Outcome, Run, RunState
from actorjobs.web._render import charts
from actorjobs.web._render.formatting import plural

COLLAPSED_WIDTH: Final = 0.07
"""The fraction of the timeline's width that a long wait takes up."""
LONG_WAIT_RATIO: Final = 0.1
"""The fraction of the total run time above which a wait is collapsed."""
MAX_ATTEMPTS: Final = 12
MAX_STEPS: Final = 25
MIN_TICK_DISTANCE: Final = 8.0
"""The minimum distance between axis labels, in percent of the width."""

Interval: TypeAlias = tuple[datetime, datetime]

_ATTEMPT_STYLES: Final = {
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
"""The row's CSS class and icon for each attempt outcome."""
_CHILD_STYLES: Final = {
    RunState.SUCCEEDED: ("good", "good"),
    RunState.DEAD_LETTERED: ("bad", "bad"),
    RunState.RUNNING: ("now", "active"),
}
"""The CSS classes of a child run's row and bar, by run state."""


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the timeline.

    Attributes:
        kind: The CSS class, one of `good`, `bad`, `now`, `wait` and `cached`.
        segments: The bars to draw, as `(CSS class, start, end)`.
        depth: 1 if the row belongs to the attempt above it, otherwise 0.
        run_id: The ID of the child run, if the row shows one.
        trace_id: The trace ID, if the row shows an attempt whose span was sampled.
    """

    kind: str
    icon: str
    label: str
    segments: Sequence[tuple[str, datetime, datetime]] = ()
    note: str = ""
    depth: int = 0
    run_id: str | None = None
    trace_id: str | None = None

    @property
    def duration(self) -> str:
        """The length of the last bar, unless the row did no work."""
        if not self.segments or self.kind == "cached":
            return ""
        _, start, end = self.segments[-1]
        return format_duration(end - start)


class RunRecords(NamedTuple):
    """A run and the records that its timeline shows."""

    run: Run
    attempts: Sequence[Attempt]
    steps: Sequence[StepRecord]
    children: Sequence[Run]
    history: Sequence[HistoryEntry]


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """The rows of a timeline, each with its SVG track, and the time axis."""

    rows: Sequence[tuple[Row, Markup]]
    axis: Markup
    has_collapsed_waits: bool


class _Wait(NamedTuple):
    """The description of a period in which the run is not running."""

    icon: str
    past_label: str
    ongoing_label: str
    note: str = ""


def build_timeline(records: RunRecords, now: datetime, format_time: Callable[[datetime], str]) -> Timeline:
    """Build the timeline of a run. `format_time` formats the axis labels."""
    run, attempts, *_ = records
    end = now if run.state not in TERMINAL else max(run.finished_at or now, run.inserted_at)
    running = [(attempt.started_at, min(attempt.ended_at or now, end)) for attempt in attempts if attempt.started_at]
    scale = _Scale((run.inserted_at, end), running)
    collapsed = [(scale(start), scale(stop)) for start, stop in scale.collapsed]
    ticks = [(0.0, format_time(run.inserted_at))]
    for at in sorted({boundary for interval in scale.collapsed for boundary in interval}):
        if ticks[-1][0] + MIN_TICK_DISTANCE <= scale(at) <= 100 - MIN_TICK_DISTANCE:
            ticks.append((scale(at), format_time(at)))
    return Timeline(
        rows=[
            (row, charts.track([(kind, scale(start), scale(stop)) for kind, start, stop in row.segments], collapsed))
            for row in _build_rows(records, now)
        ],
        axis=charts.axis(ticks),
        has_collapsed_waits=bool(collapsed),
    )


class _Scale:
    """A mapping from time to percent of the width that collapses long waits."""

    def __init__(self, bounds: Interval, running: Sequence[Interval]) -> None:
        self._start, self._end = bounds
        gaps: list[Interval] = []
        at = self._start
        for start, end in sorted(running):
            gaps.append((at, start))
            at = max(at, end)
        gaps.append((at, self._end))
        elapsed = self._end - self._start
        run_time = elapsed - sum((max(end - start, timedelta()) for start, end in gaps), timedelta())
        self.collapsed = [(start, end) for start, end in gaps if run_time and end - start > LONG_WAIT_RATIO * run_time]
        uncollapsed = (elapsed - sum((end - start for start, end in self.collapsed), timedelta())).total_seconds()
        # Each collapsed wait is drawn as if it had lasted this many seconds.
        self._collapsed_seconds = (
            uncollapsed * COLLAPSED_WIDTH / max(1 - COLLAPSED_WIDTH * len(self.collapsed), COLLAPSED_WIDTH)
        )
        self._total_seconds = (uncollapsed + self._collapsed_seconds * len(self.collapsed)) or 1.0

    def __call__(self, at: datetime) -> float:
        at = min(max(at, self._start), self._end)
        offset = (at - self._start).total_seconds()
        for start, end in self.collapsed:
            if at > start:
                waited = (min(at, end) - start).total_seconds()
                offset -= waited * (1 - self._collapsed_seconds / (end - start).total_seconds())
        return 100 * offset / self._total_seconds


def _build_rows(records: RunRecords, now: datetime) -> Iterator[Row]:
    run, attempts, steps, _, history = records
    at = run.inserted_at
    wait = _Wait("queued", "Waited for a slot", "Waiting for a slot")
    if history and history[0].state is RunState.SCHEDULED:
        wait = _Wait("scheduled", "Waited until due", "Waiting until due")
    resumptions = find_resumptions(attempts, run.attempt)
    open_entries = find_open_entries(run, steps)
    continued = {entry.attempt for entry in history if entry.event == "continued"}
    omitted = len(attempts) - MAX_ATTEMPTS
    for index, attempt in enumerate(attempts):
        start = max(attempt.started_at or at, at)
        end = max(attempt.ended_at or now, start)
        if omitted > 0 and 1 <= index <= omitted:
            if index == 1:
                yield Row(kind="wait", icon="retrying", label=_describe_omitted(attempts[1 : omitted + 1], resumptions))
        else:
            yield from _build_wait_row(wait, at, start)
            yield _build_attempt_row(attempt, start, end, resumed=attempt.number in resumptions)
            yield from _build_nested_rows(attempt, start, end, records, now)
        at = end
        if attempt.number in continued:
            wait = _Wait("queued", "Continued as new", "Continuing as new")
        elif index >= omitted:  # The wait before an omitted attempt is not shown.
            wait = _describe_wait_after(attempt, steps, open_entries)
    if run.state not in TERMINAL and run.state is not RunState.RUNNING:
        yield from _build_wait_row(wait, at, now, ongoing=True)


def _describe_omitted(attempts: Sequence[Attempt], resumptions: set[int]) -> str:
    resumed = sum(attempt.number in resumptions for attempt in attempts)
    counts = {"more attempt": len(attempts) - resumed, "more resumption": resumed}
    return ", ".join(plural(count, noun) for noun, count in counts.items() if count)


def _build_wait_row(wait: _Wait, start: datetime, end: datetime, *, ongoing: bool = False) -> Iterator[Row]:
    if end > start:
        label = wait.ongoing_label if ongoing else wait.past_label
        yield Row("wait", wait.icon, label, [("wait", start, end)], wait.note)


def _describe_wait_after(attempt: Attempt, steps: Sequence[StepRecord], open_entries: Sequence[StepRecord]) -> _Wait:
    match attempt.outcome:
        case Outcome.SUSPENDED:
            return _describe_suspension(attempt, steps, open_entries)
        case Outcome.SNOOZED:
            return _Wait("sleep", "Snoozed", "Snoozed")
        case Outcome.SUCCEEDED | Outcome.CANCELED:
            return _Wait("queued", "Finished", "Finished", "until it was restarted")
        case Outcome.LOST | Outcome.INTERRUPTED:
            return _Wait("retrying", "Waited for another worker", "Waiting for another worker")
        case _:
            return _Wait("retrying", "Waited to retry", "Waiting to retry")


def _describe_suspension(attempt: Attempt, steps: Sequence[StepRecord], open_entries: Sequence[StepRecord]) -> _Wait:
    """Describe the operation that had started, but not finished, when an attempt ended."""
    finished_later = [step for step in steps if step.state is not StepState.PENDING and step.attempt > attempt.number]
    causes = [
        step
        for step in (*finished_later, *open_entries)
        if step.started_at and attempt.ended_at and step.started_at <= attempt.ended_at
    ]
    cause = min(causes, key=lambda step: step.kind is not StepKind.WAIT, default=None)
    if cause is None:
        return _Wait("sleep", "Suspended", "Suspended")
    if cause.kind is StepKind.SLEEP:
        return _Wait("sleep", "Slept", "Sleeping", cause.name)
    if cause.kind is not StepKind.WAIT:
        return _Wait("retrying", "Waited for the next try", "Waiting for the next try", cause.name)
    if cause.source and not cause.other_run:
        sources = [f'"{cause.source}"']
    else:
        sources = [f'"{name}"' for name in cause.awaited_messages]
    if cause.other_run or cause.awaited_runs:
        sources.append("another run")
    if not sources:  # The wait has timed out or was canceled.
        return _Wait("queued", "Waited", "Waiting", cause.name)
    awaited = " or ".join(sources)
    return _Wait("queued", f"Waited for {awaited}", f"Waiting for {awaited}")


def _build_attempt_row(attempt: Attempt, start: datetime, end: datetime, *, resumed: bool) -> Row:
    kind, icon = _ATTEMPT_STYLES[attempt.outcome]
    note = ""
    if attempt.error:
        note = attempt.error.name
    elif kind not in ("good", "now"):
        note = attempt.outcome.replace("_", " ")
    label = "Resumed" if resumed else f"Attempt {attempt.number}"
    trace_id = attempt.trace_id if attempt.span_id else None
    return Row(kind, icon, label, [("attempt", start, end)], note, trace_id=trace_id)


def _build_nested_rows(
    attempt: Attempt, start: datetime, end: datetime, records: RunRecords, now: datetime
) -> Iterator[Row]:
    """Yield the rows for the steps and child runs of an attempt.

    An entry records only its latest try, so a step appears in the attempt of that try.
    """
    steps = [step for step in records.steps if step.kind in STEP_KINDS]
    cached = [step.name for step in steps if step.state is StepState.DONE and step.attempt < attempt.number]
    if cached:
        more = f" and {len(cached) - 3} more" if len(cached) > 3 else ""
        label = ", ".join(cached[:3]) + more
        yield Row("cached", "cached", label, [("cached", start, start)], note="cached", depth=1)
    rows: list[tuple[datetime, Row]] = []
    for step in steps:
        if step.attempt == attempt.number:
            step_start = min(max(step.started_at or start, start), end)
            step_end = min(max(step.at or end, step_start), end)
            rows.append((step_start, _build_step_row(step, step_start, step_end)))
    children = [child for child in records.children if start <= child.inserted_at <= end]
    rows += [(child.inserted_at, _build_child_row(child, now)) for child in children]
    rows.sort(key=lambda entry: entry[0])
    yield from (row for _, row in rows[:MAX_STEPS])
    if len(rows) > MAX_STEPS:
        yield Row(kind="cached", icon="cached", label=f"{len(rows) - MAX_STEPS} more", depth=1)


def _build_step_row(step: StepRecord, start: datetime, end: datetime) -> Row:
    if step.state is StepState.DONE:
        kind, icon, note = "good", "succeeded", f"{step.tries} tries" if step.failures else ""
    elif step.state is StepState.CANCELED:
        kind, icon, note = "wait", "canceled", "canceled"
    elif step.failures:
        icon = "dead_lettered" if step.state is StepState.FAILED else "retrying"
        kind, note = "bad", step.error.name if step.error else ""
    else:
        kind, icon, note = "wait", "queued", "pending"
    return Row(kind, icon, step.name, [(kind, start, end)], note, depth=1)


def _build_child_row(run: Run, now: datetime) -> Row:
    kind, segment_kind = _CHILD_STYLES.get(run.state, ("wait", "wait"))
    start = run.attempted_at
    end = run.finished_at or now
    segments = [("wait", run.inserted_at, start or end)]
    if start is not None:
        segments.append((segment_kind, start, end))
    return Row(kind, run.state, run.job, segments, note="child run", depth=1, run_id=run.id)
