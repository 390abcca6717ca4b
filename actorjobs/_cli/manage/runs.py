"""`actorjobs runs`: list, show and change runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any

import typer

from actorjobs import _codec as codec
from actorjobs._admin.diagnostics.explain import first_line
from actorjobs._admin.filters import parse_time
from actorjobs._cli.confirm import change
from actorjobs._cli.connection import AppOption, JsonOption, with_client, with_run
from actorjobs._cli.manage.tail import tail
from actorjobs._cli.output import console, print_json, print_line, print_table
from actorjobs._cli.selection import Filter, Job, Queue, Selection, Tenant, selects_runs
from actorjobs._model.run import Attempt, ErrorInfo, HistoryEntry, Run
from actorjobs._runtime import Explanation, Runs, Runtime
from actorjobs._runtime.redaction import RedactorRegistry, redact_runs
from actorjobs.errors import InvalidOption

app = typer.Typer(help="List, show and change runs.", no_args_is_help=True)
app.command()(tail)

RunId = Annotated[str, typer.Argument(metavar="RUN", help="The id of the run, or its last characters.")]
Reason = Annotated[str | None, typer.Option(help="The reason, which is kept with the run.")]
FromStep = Annotated[
    str | None, typer.Option(help="Do this step and all after it again, as `runs show` names it; not with a filter.")
]

BY = "command line"
"""Who did it, in the history of a run."""

MOST_CHILDREN = 20
WIDE = 120
"""Characters in a line that has room for errors."""


@app.command("list")
@selects_runs
def list_runs(
    where: Filter,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Show at most this many runs.")] = 20,
    cursor: Annotated[str | None, typer.Option(help="Continue after the previous page.")] = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """List runs, newest first. The time is when a run is due, has started or has ended. If it is due and does not
    start, it says why."""
    criteria = where.criteria()

    async def work(runtime: Runtime) -> tuple[Sequence[Run], Mapping[str, str], str | None]:
        page = await runtime.runs.list(**criteria, limit=limit, cursor=cursor)
        return await redact_runs(runtime, page), await runtime.runs.statuses(page), page.cursor

    runs, statuses, after = with_client(app_name, work)
    if as_json:
        print_json({"runs": runs, "statuses": statuses, "cursor": after})
        return
    columns = ["run", "job", "state", "failures", "time", "last error"]
    if console().width < WIDE:
        columns.pop()
    print_table("", columns, [_summary(run, statuses[run.id])[: len(columns)] for run in runs])
    if after is not None:
        print_line(f"more with --cursor {after}")


def _summary(run: Run, status: str) -> Sequence[object]:
    failures = f"{run.failures}/{run.max_attempts}" if run.failures else ""
    since: Mapping[str, object] = {"not due": run.available_at, "running": run.claimed_at}
    time = run.finished_at or since.get(status, status)
    return run.id, run.job, run.state, failures, time, _shown(run.errors[-1]) if run.errors else ""


@app.command()
def show(run_id: RunId, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show a run with its attempts and its history."""

    async def work(runtime: Runtime, run_id: str) -> tuple[Run, str, Mapping[str, Any], Sequence[Run]]:
        runs = runtime.runs
        run = await runs.get(run_id)
        children = await runs.list(parent=run_id, since=run.inserted_at, limit=MOST_CHILDREN)
        mask = (await RedactorRegistry(runtime).refresh()).for_run(run)
        steps = await runs.steps(run_id) if run.attempt else ()
        more = {
            "steps": [
                {"name": one.name, "at": one.at, "until": None if one.is_finished else one.due_at} for one in steps
            ],
            "attempts": [mask.attempt(one) for one in await runs.attempts(run_id)],
            "history": [mask.entry(one) for one in await runs.history(run_id)],
        }
        status = (await runs.statuses([run]))[run.id]
        return mask.run(run), status, more, await redact_runs(runtime, children)

    run, status, more, children = with_run(app_name, run_id, work)
    if as_json:
        print_json({"run": run, "status": status, **more, "children": children})
        return
    print_standing(run, status)
    print_run(run, **more)
    if children:
        rows = [(child.id, child.job, child.state) for child in children]
        print_table("child runs, newest first", ("run", "job", "state"), rows)
    print_traceback(run)


def print_run(
    run: Run,
    attempts: Sequence[Attempt],
    history: Sequence[HistoryEntry],
    steps: Sequence[Mapping[str, Any]] = (),
) -> None:
    """Print a run, its steps, its attempts and its history as tables."""
    fields = [(name, getattr(run, name)) for name in Run.__slots__ if name not in ("errors", "id")]
    print_table(f"run {run.id}", ("field", "value"), [(n, v) for n, v in fields if v not in (None, (), {})])
    if steps:
        print_table("steps", ("step", "recorded", "until"), [tuple(one.values()) for one in steps])
    print_table(
        "attempts",
        ("attempt", "outcome", "started", "ended", "actor", "error"),
        [(a.number, a.outcome, a.started_at, a.ended_at, a.actor, _error(a)) for a in attempts],
    )
    print_table(
        "history",
        ("at", "event", "state", "attempt", "detail"),
        [(e.at, e.event, e.state, e.attempt, _detail(e)) for e in history],
    )


def print_standing(run: Run, status: str) -> None:
    """Print how the run is, and what holds it up."""
    told = run.state if run.state == status else f"{run.state}: {status}"
    print_line(f"run {run.id} of {run.job} on queue {run.queue} is {told}")


def print_traceback(run: Run) -> None:
    """Print the traceback of the last error."""
    if run.errors and run.errors[-1].stack:
        print_line(f"the last error, in attempt {run.errors[-1].attempt}:")
        for line in run.errors[-1].stack.splitlines():
            print_line(f"  {line}")


def _error(attempt: Attempt) -> str:
    return "" if attempt.error is None else _shown(attempt.error)


def _shown(error: ErrorInfo) -> str:
    return f"{error.name}: {first_line(error.message)}"


def _detail(entry: HistoryEntry) -> str:
    """Without what the table of attempts shows."""
    shown = {key: value for key, value in entry.detail.items() if key not in ("worker", "error", "message")}
    return ", ".join(f"{key}: {first_line(str(value))}" for key, value in shown.items())


@app.command()
def explain(run_id: RunId, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Explain why a run does not start, where it runs, or how it ended."""

    async def work(runtime: Runtime, run_id: str) -> Explanation:
        found = await runtime.runs.explain(run_id)
        mask = (await RedactorRegistry(runtime).refresh()).for_run(found.run)
        return replace(found, run=mask.run(found.run), reasons=tuple(map(mask.text, found.reasons)))

    found = with_run(app_name, run_id, work)
    if as_json:
        print_json(found)
        return
    print_standing(found.run, found.status)
    for reason in found.reasons:
        print_line(f"  {reason}")
    print_traceback(found.run)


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
    """Give one more attempt to a dead-lettered, canceled or expired run, or to all that match a filter."""
    options = {"reason": reason, "by": BY} | of_one_run(selection, from_step=from_step)
    change("retry", selection, Runs.retry, Runs.retry_many, app_name, as_json, **options)


@app.command()
@selects_runs
def replay(
    selection: Selection,
    delay: Annotated[float | None, typer.Option(help="Seconds until the new run may start.")] = None,
    payload: Annotated[
        str | None, typer.Option(help="Another payload for the new run, as JSON; not with a filter.")
    ] = None,
    from_step: FromStep = None,
    reason: Reason = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a new run with the payload of an old one, or for all dead letters that match a filter."""
    new = None if payload is None else codec.parse(payload)
    options = {"delay": delay, "reason": reason} | of_one_run(selection, payload=new, from_step=from_step)
    change("replay", selection, replay_one, Runs.replay_many, app_name, as_json, **options)


def of_one_run(selection: Selection, **options: Any) -> dict[str, Any]:
    """Those of these options that are given. `InvalidOption` unless one run is selected."""
    given = {name: value for name, value in options.items() if value is not None}
    if given and selection.run_id is None:
        name = next(iter(given)).replace("_", "-")
        raise InvalidOption(f"--{name} is for one run, not for all that match a filter")
    return given


async def replay_one(runs: Runs, run_id: str, **options: Any) -> Run:
    """A new run with the payload of an old one."""
    new = await runs.replay(run_id, **options)
    return await new.run()


@app.command()
def send(
    run_id: RunId,
    name: Annotated[str, typer.Argument(help="The name of the message that the handler waits for.")],
    value: Annotated[str, typer.Argument(help="The message, as JSON.")] = "null",
    key: Annotated[str | None, typer.Option(help="Of several messages with this key the run gets the first.")] = None,
    app_name: AppOption = None,
) -> None:
    """Send a message to a run whose handler waits for it, now or later."""
    message = codec.parse(value)

    async def work(runtime: Runtime, run_id: str) -> str:
        await runtime.runs.send(run_id, name, message, key=key)
        return run_id

    print_line(f"sent to run {with_run(app_name, run_id, work)}")


@app.command()
@selects_runs
def reschedule(
    selection: Selection,
    at: Annotated[
        str | None, typer.Option(help="When they may start, like 2026-01-31T12:00Z, or how long from now, like 5m.")
    ] = None,
    now: Annotated[bool, typer.Option("--now", help="They may start at once.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change when a waiting run may start, or all that match a filter: without --state those that wait for their next
    attempt."""
    if (at is None) != now:
        raise InvalidOption("say when: --now, or --at 5m")
    run_at = parse_time("--at", "now" if at is None else at, future=True)
    change("reschedule", selection, Runs.reschedule, Runs.reschedule_many, app_name, as_json, run_at=run_at, by=BY)


@app.command()
@selects_runs
def delete(selection: Selection, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Delete one run with its attempts, or all that match a filter: without --state those that are over."""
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
