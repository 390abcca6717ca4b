"""Build the rows of run tables."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, cast

from actorjobs._admin.diagnostics.explain import AWAITING_MESSAGE, AWAITING_RUN, SLEEPING, first_line, format_duration
from actorjobs._codec.redaction import REDACTED, UNKNOWN
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import Run, RunState
from actorjobs.web._render.redaction import value_at
from actorjobs.web._request import RequestContext

MAX_SUMMARY_FIELDS: Final = 3
MAX_VALUE_LENGTH: Final = 40
IMPLIED_STATUSES: Final = frozenset({"queued", "not due", "running"})
"""The statuses that add nothing to a run's state."""
AWAITING_LABELS: Final = {AWAITING_MESSAGE: "Waiting for a message", AWAITING_RUN: "Waiting for another run"}
"""The descriptions of runs that are suspended until a message or a result arrives."""


@dataclass(frozen=True, slots=True)
class Row:
    """A row of a run table.

    Attributes:
        run: The redacted run.
        state_label: The text to show instead of the state, for a suspended run.
        summary: The payload fields that identify the run, as `(label, value)`.
        note: The run's error, or what the run is waiting for.
    """

    run: Run
    state_label: str | None
    summary: Sequence[tuple[str, str]]
    note: str
    duration: str


async def build_rows(ctx: RequestContext, runs: Iterable[Run], *, redacted: bool = False) -> list[Row]:
    """Build the table rows for runs. Pass `redacted=True` if they are already redacted."""
    all_runs = list(runs)
    redacted_runs = all_runs if redacted else await ctx.redactor.redact(all_runs, truncate=True)
    statuses = await ctx.runtime.runs.statuses(all_runs)
    has_waiting = any(run.state in WAITING for run in all_runs)
    queues = {queue.name: queue for queue in await ctx.data.queues()} if has_waiting else {}
    now = await ctx.data.now()
    labels = await ctx.data.job_labels()
    rows: list[Row] = []
    for run in redacted_runs:
        status = statuses[run.id]
        queue = queues.get(run.queue)
        pause_reason = queue.reason if queue is not None and status == "paused" else None
        summary = summarize_payload(run.payload, labels.display_fields(run.job))
        note = _describe_status(run, status, pause_reason, ctx)
        rows.append(Row(run, _suspension_label(status), summary, note, _format_attempt_duration(run, now)))
    return rows


def _suspension_label(status: str) -> str | None:
    if status in AWAITING_LABELS:
        return "waiting"
    return status if status == SLEEPING else None


def _format_attempt_duration(run: Run, now: datetime) -> str:
    if run.attempted_at is None or run.state in WAITING:
        return ""
    end = run.finished_at if run.state in TERMINAL else None
    return format_duration((end or now) - run.attempted_at)


def _describe_status(run: Run, status: str, pause_reason: str | None, ctx: RequestContext) -> str:
    """Describe briefly why a run failed or is not running."""
    error = run.errors[-1] if run.errors else None
    error_text = "" if error is None else (first_line(error.message) or error.name)
    match run.state:
        case RunState.SUCCEEDED:
            return ""
        case RunState.DEAD_LETTERED:
            return error_text or run.reason or ""
        case RunState.CANCELED:
            return run.reason or ""
        case RunState.EXPIRED:
            return "did not start in time"
        case _:
            pass
    if status in AWAITING_LABELS:
        return AWAITING_LABELS[status]
    if status == SLEEPING:
        return f"resumes at {ctx.render.clock(run.available_at)}"
    if status not in IMPLIED_STATUSES:
        return f"{status}: {first_line(pause_reason)}" if pause_reason else status
    if run.state is RunState.RETRYING:
        return f"retry at {ctx.render.clock(run.available_at)}" + (f": {error_text}" if error_text else "")
    return f"due at {ctx.render.clock(run.available_at)}" if run.state is RunState.SCHEDULED else ""


def summarize_payload(payload: Any, display_fields: Sequence[str] = ()) -> list[tuple[str, str]]:
    """Return `(label, value)` for the display fields, or else for the first scalar fields."""
    if not isinstance(payload, Mapping):
        return [] if payload in (None, REDACTED, UNKNOWN) else [("", _format_value(payload))]
    fields = cast("Mapping[str, Any]", payload)
    if display_fields:
        candidates = [(path, value_at(fields, path)) for path in display_fields]
    else:
        nested = [cast("Mapping[str, Any]", value) for value in fields.values() if isinstance(value, Mapping)]
        candidates = [*fields.items(), *(item for mapping in nested for item in mapping.items())]
    summary: list[tuple[str, str]] = []
    for path, value in candidates:
        if isinstance(value, str | int | float) and value not in ("", REDACTED):
            label = field_label(path, value)
            text = _format_value(value)
            if label == "of" and summary:  # Join the two fields, as in "part 39 of 240".
                summary[-1] = (summary[-1][0], f"{summary[-1][1]} of {text}")
            else:
                summary.append((label, text))
    return summary[:MAX_SUMMARY_FIELDS]


def field_label(path: str, value: Any) -> str:
    """Return a field's label, such as `order` for `order_id`. Emails need no label."""
    if isinstance(value, str) and "@" in value:
        return ""
    return path.rpartition(".")[2].removesuffix("_id").replace("_", " ")


def _format_value(value: Any) -> str:
    text = {True: "yes", False: "no"}[value] if isinstance(value, bool) else first_line(str(value))
    return text if len(text) <= MAX_VALUE_LENGTH else text[: MAX_VALUE_LENGTH - 1] + "…"
