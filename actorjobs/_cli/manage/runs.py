"""`actorjobs runs`: list, show and change runs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any

import typer

from actorjobs import _codec as codec
from actorjobs._admin.diagnostics.explain import (
    AWAITING_MESSAGE,
    AWAITING_RUN,
    SLEEPING,
    find_resumptions,
    first_line,
    format_resumptions,
)
from actorjobs._admin.filters import parse_time
from actorjobs._cli.confirm import change
from actorjobs._cli.connection import AppOption, JsonOption, with_client, with_run
from actorjobs._cli.manage.tail import tail
from actorjobs._cli.output import console, print_json, print_line, print_table
from actorjobs._cli.selection import Filter, Job, Queue, Selection, Tenant, selects_runs
from actorjobs._model.run import Attempt, ErrorInfo, HistoryEntry, Run, RunState
from actorjobs._runtime import Explanation, Runs, Runtime
from actorjobs._runtime.redaction import RedactorRegistry, redact_runs
from actorjobs.errors import InvalidOption

app = typer.Typer(help="List, show and change runs.", no_args_is_help=True)
app.command()(tail)

RunId = Annotated[str, typer.Argument(metavar="RUN", help="The run ID or its suffix.")]
Reason = Annotated[str | None, typer.Option(help="A reason to record with the run.")]
FromStep = Annotated[str | None, typer.Option(help="Rerun from this step, as named by `runs show`. Requires a run ID.")]

BY = "command line"
"""The name under which CLI actions appear in a run's history."""

MAX_CHILDREN = 20
WIDE_TERMINAL = 120
"""The minimum terminal width for the "last error" column."""


@app.command("list")
@selects_runs
def list_runs(
    where: Filter,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Show at most this many runs.")] = 20,
    cursor: Annotated[str | None, typer.Option(help="The cursor printed by the previous page.")] = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """List runs, newest first.

    The "time" column shows when a run is due, started or finished. The "waiting for"
    column shows why a run is not running.
    """
    criteria = where.criteria()

    async def work(runtime: Runtime) -> tuple[Sequence[Run], Mapping[str, str], str | None]:
        page = await runtime.runs.list(**criteria, limit=limit, cursor=cursor)
        return await redact_runs(runtime, page), await runtime.runs.statuses(page), page.cursor

    runs, statuses, next_cursor = with_client(app_name, work)
    if as_json:
        print_json({"runs": runs, "statuses": statuses, "cursor": next_cursor})
        return
    columns = ["run", "job", "state", "failures", "time", "waiting for", "last error"]
    if console().width < WIDE_TERMINAL:
        columns.pop()
    print_table("", columns, [_format_row(run, statuses[run.id])[: len(columns)] for run in runs])
    if next_cursor is not None:
        print_line(f"Next page: --cursor {next_cursor}")


def _awaits_event(run: Run, status: str) -> bool:
    """Return `True` if an event resumes the run, so `available_at` is only a bound."""
    return run.is_blocked or status in (AWAITING_MESSAGE, AWAITING_RUN)


def _format_row(run: Run, status: str) -> Sequence[object]:
    failures = f"{run.failures}/{run.max_attempts}" if run.failures else ""
    is_running = run.state is RunState.RUNNING
    time = run.finished_at or (run.claimed_at if is_running else run.available_at)
    if _awaits_event(run, status):
        time = None
    waiting_for = "" if status in (run.state, "not due", "queued") else status
    error = _format_error(run.errors[-1]) if run.errors else ""
    return run.id, run.job, run.state, failures, time, waiting_for, error


@app.command()
def show(run_id: RunId, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show a run with its attempts and its history."""

    async def work(runtime: Runtime, run_id: str) -> tuple[Run, str, Mapping[str, Any], Sequence[Run]]:
        runs = runtime.runs
        run = await runs.get(run_id)
        children = await runs.list(parent=run_id, since=run.inserted_at, limit=MAX_CHILDREN)
        redactor = (await RedactorRegistry(runtime).refresh()).for_run(run)
        steps = await runs.steps(run_id) if run.attempt else ()
        details = {
            "steps": [
                {"name": step.name, "at": step.at, "until": None if step.is_finished else step.due_at} for step in steps
            ],
            "attempts": [redactor.attempt(attempt) for attempt in await runs.attempts(run_id)],
            "history": [redactor.entry(entry) for entry in await runs.history(run_id)],
        }
        status = (await runs.statuses([run]))[run.id]
        return redactor.run(run), status, details, await redact_runs(runtime, children)

    run, status, details, children = with_run(app_name, run_id, work)
    if as_json:
        print_json({"run": run, "status": status, **details, "children": children})
        return
    print_status(run, status, len(find_resumptions(details["attempts"], run.attempt)))
    print_run(run, **details, status=status)
    if children:
        rows = [(child.id, child.job, child.state) for child in children]
        print_table("Child runs (newest first)", ("run", "job", "state"), rows)
    print_traceback(run)


def print_run(
    run: Run,
    attempts: Sequence[Attempt],
    history: Sequence[HistoryEntry],
    steps: Sequence[Mapping[str, Any]] = (),
    *,
    status: str = "",
) -> None:
    """Print a run, its steps, its attempts and its history as tables."""
    resumptions = find_resumptions(attempts, run.attempt)
    fields: dict[str, Any] = {name: getattr(run, name) for name in Run.__slots__ if name not in ("errors", "id")}
    if _awaits_event(run, status):
        del fields["available_at"]
    if run.attempt in resumptions:
        fields["attempt"] = f"{run.attempt} (resumed)"
    rows = [(name, value) for name, value in fields.items() if value not in (None, (), {})]
    print_table("", ("field", "value"), rows)
    if steps:
        print_table("Steps", ("step", "recorded", "until"), [tuple(step.values()) for step in steps])
    print_table(
        "Attempts",
        ("attempt", "outcome", "started", "finished", "actor", "error"),
        [_format_attempt(attempt, resumptions) for attempt in attempts],
    )
    print_table(
        "History",
        ("at", "event", "state", "attempt", "detail"),
        [_format_entry(entry, resumptions) for entry in history],
    )


def print_status(run: Run, status: str, resumptions: int = 0) -> None:
    """Print a one-line summary of the run's state and status."""
    omit_state = status in (run.state, AWAITING_MESSAGE, AWAITING_RUN, SLEEPING)
    summary = status if omit_state else f"{run.state}, {status}"
    print_line(f"Run {run.id} of {run.job} on queue {run.queue}: {summary}{format_resumptions(resumptions)}")


def print_traceback(run: Run) -> None:
    """Print the traceback of the last error."""
    if run.errors and run.errors[-1].stack:
        print_line(f"Last error (attempt {run.errors[-1].attempt}):")
        for line in run.errors[-1].stack.splitlines():
            print_line(f"  {line}")


def _format_attempt(attempt: Attempt, resumptions: Collection[int]) -> Sequence[object]:
    number = f"{attempt.number} (resumed)" if attempt.number in resumptions else attempt.number
    error = "" if attempt.error is None else _format_error(attempt.error)
    return number, attempt.outcome, attempt.started_at, attempt.ended_at, attempt.actor, error


def _format_entry(entry: HistoryEntry, resumptions: Collection[int]) -> Sequence[object]:
    event = "resumed" if entry.event == "started" and entry.attempt in resumptions else entry.event
    return entry.at, event, entry.state, entry.attempt, _format_detail(entry)


def _format_error(error: ErrorInfo) -> str:
    return f"{error.name}: {first_line(error.message)}"


def _format_detail(entry: HistoryEntry) -> str:
    """Format an entry's details, omitting those already in the attempts table."""
    details = {key: value for key, value in entry.detail.items() if key not in ("worker", "error", "message")}
    return ", ".join(f"{key}: {first_line(str(value))}" for key, value in details.items())


@app.command()
def explain(run_id: RunId, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Explain why a run is waiting, where it is running, or how it finished."""

    async def work(runtime: Runtime, run_id: str) -> Explanation:
        explanation = await runtime.runs.explain(run_id)
        redactor = (await RedactorRegistry(runtime).refresh()).for_run(explanation.run)
        return replace(
            explanation, run=redactor.run(explanation.run), reasons=tuple(map(redactor.text, explanation.reasons))
        )

    explanation = with_run(app_name, run_id, work)
    if as_json:
        print_json(explanation)
        return
    print_status(explanation.run, explanation.status)
    for reason in explanation.reasons:
        print_line(f"  {reason}")
    print_traceback(explanation.run)


@app.command()
@selects_runs
def cancel(
    selection: Selection, reason: Reason = None, app_name: AppOption = None, as_json: JsonOption = False
) -> None:
    """Cancel one run, or all waiting and running runs that match a filter."""
    change("cancel", selection, Runs.cancel, Runs.cancel_many, app_name, as_json, reason=reason, by=BY)


@app.command()
@selects_runs
def retry(
    selection: Selection,
    from_step: FromStep = None,
    reason: Reason = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Retry one run, or all runs that match a filter.

    Each dead-lettered, canceled or expired run gets one more attempt.
    """
    options = {"reason": reason, "by": BY} | check_single_run_options(selection, from_step=from_step)
    change("retry", selection, Runs.retry, Runs.retry_many, app_name, as_json, **options)


@app.command()
@selects_runs
def replay(
    selection: Selection,
    delay: Annotated[float | None, typer.Option(help="Delay the new run by this many seconds.")] = None,
    payload: Annotated[str | None, typer.Option(help="Override the payload, as JSON. Requires a run ID.")] = None,
    from_step: FromStep = None,
    reason: Reason = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Replay one run, or all dead letters that match a filter, as new runs."""
    new_payload = None if payload is None else codec.parse(payload)
    options = {"delay": delay, "reason": reason} | check_single_run_options(
        selection, payload=new_payload, from_step=from_step
    )
    change("replay", selection, replay_one, Runs.replay_many, app_name, as_json, **options)


def check_single_run_options(selection: Selection, **options: Any) -> dict[str, Any]:
    """Return the options that were set, rejecting them if the selection is a filter."""
    specified = {name: value for name, value in options.items() if value is not None}
    if specified and selection.run_id is None:
        name = next(iter(specified)).replace("_", "-")
        raise InvalidOption(f"--{name} requires a run ID and cannot be used with a filter.")
    return specified


async def replay_one(runs: Runs, run_id: str, **options: Any) -> Run:
    """Replay a run and return the new run."""
    handle = await runs.replay(run_id, **options)
    return await handle.run()


@app.command()
def send(
    run_id: RunId,
    name: Annotated[str, typer.Argument(help="The name of the message that the handler waits for.")],
    value: Annotated[str, typer.Argument(help="The message, as JSON.")] = "null",
    key: Annotated[
        str | None, typer.Option(help="An idempotency key. Later messages with this key are ignored.")
    ] = None,
    app_name: AppOption = None,
) -> None:
    """Send a message to a run. The message is kept until the handler waits for it."""
    message = codec.parse(value)

    async def work(runtime: Runtime, run_id: str) -> str:
        await runtime.runs.send(run_id, name, message, key=key)
        return run_id

    print_line(f"Sent the message to run {with_run(app_name, run_id, work)}.")


@app.command()
@selects_runs
def reschedule(
    selection: Selection,
    at: Annotated[
        str | None, typer.Option(help="The new due time (2026-01-31T12:00Z) or a delay from now (5m).")
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="Make the runs due immediately.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change the due time of one waiting run, or of all runs that match a filter.

    Without --state, a filter selects only retrying runs.
    """
    if (at is None) != now:
        raise InvalidOption("Specify either --now or --at, such as --at 5m.")
    run_at = parse_time("--at", "now" if at is None else at, future=True)
    change("reschedule", selection, Runs.reschedule, Runs.reschedule_many, app_name, as_json, run_at=run_at, by=BY)


@app.command()
@selects_runs
def delete(selection: Selection, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Delete one run and its attempts, or all runs that match a filter.

    Without --state, a filter selects only finished runs.
    """
    change("delete", selection, Runs.delete, Runs.delete_many, app_name, as_json)


@app.command()
def count(
    job: Job = None, queue: Queue = None, tenant: Tenant = None, app_name: AppOption = None, as_json: JsonOption = False
) -> None:
    """Count the runs in each state."""
    counts = with_client(app_name, lambda runtime: runtime.runs.count_by_state(job=job, queue=queue, tenant=tenant))
    if as_json:
        print_json(dict(counts))
    else:
        print_table("", ("state", "runs"), counts.items())
