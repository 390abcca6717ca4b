"""Build the rows of run tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from actorjobs._admin.diagnostics.explain import AWAITING_MESSAGE, AWAITING_RUN, SLEEPING, first_line, format_duration
from actorjobs._admin.operators.summaries import summarize_payload
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import Run, RunState
from actorjobs.web._request import RequestContext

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
