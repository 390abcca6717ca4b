"""Apply an action to the selected runs, with confirmation and a progress bar."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import typer

from actorjobs._admin.bulk import BulkResult
from actorjobs._cli.connection import with_client, with_run
from actorjobs._cli.output import print_error, print_json, print_line, progress_bar
from actorjobs._cli.selection import Selection
from actorjobs._model.run import Run, RunState, describe_state
from actorjobs._runtime.redaction import redact_runs
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.text import plural

ChangeOne = Callable[..., Awaitable[Run | None]]
"""An action on one run, such as `Runs.cancel`. Returns `None` if it deletes the run."""
ChangeMany = Callable[..., Awaitable[BulkResult]]
"""A bulk action, such as `Runs.cancel_many`."""


def change(
    action: str,
    selection: Selection,
    change_one: ChangeOne,
    change_many: ChangeMany,
    app_name: str | None,
    as_json: bool,
    **options: Any,
) -> None:
    """Apply an action to the selected runs, and exit with status 1 if any fail."""
    if selection.run_id is not None:

        async def work(runtime: Runtime, run_id: str) -> tuple[str, Sequence[Run], bool]:
            run = await change_one(runtime.runs, run_id, **options)
            compensates = _allows_compensation(action, options) and bool(await runtime.runs.steps(run_id))
            return run_id, [] if run is None else await redact_runs(runtime, [run]), compensates

        run_id, changed, compensates = with_run(app_name, selection.run_id, work)
        if changed:
            _print_change(action, changed[0], as_json, compensates=compensates)
        elif as_json:
            print_json({"deleted": run_id})
        else:
            print_line(f"Deleted run {run_id}.")
        return
    result = with_client(
        app_name, lambda runtime: _change_many(runtime, action, selection, change_many, as_json, options)
    )
    _print_result(action, result, dry_run=selection.dry_run, as_json=as_json)
    if result.failed:
        raise typer.Exit(1)


async def _change_many(
    runtime: Runtime, action: str, selection: Selection, change_many: ChangeMany, as_json: bool, options: dict[str, Any]
) -> BulkResult:
    options = selection.bulk_options() | options
    if selection.dry_run or not selection.yes:
        preview = await change_many(runtime.runs, **options, dry_run=True)
        prompt = f"{action.capitalize()} {plural(preview.matched, 'run')}?"
        if selection.dry_run or not preview.matched:
            return preview
        if _allows_compensation(action, options):
            durable = await change_many(runtime.runs, **options, has_journal=True, dry_run=True)
            if durable.matched:
                print_error("Durable runs that have started will compensate before they are canceled.")
        if not typer.confirm(prompt, err=True):
            return preview
    with progress_bar(hidden=as_json) as bar:
        task = bar.add_task(action, total=None)

        def show(processed: int, total: int) -> None:
            bar.update(task, completed=processed, total=total)

        return await change_many(runtime.runs, **options, on_progress=None if bar.disable else show)


def _allows_compensation(action: str, options: dict[str, Any]) -> bool:
    return action == "cancel" and not options.get("force")


def _print_change(action: str, run: Run, as_json: bool, *, compensates: bool) -> None:
    """Print the state of a run after an action."""
    if as_json:
        print_json(run)
    elif action == "replay":
        print_line(f"Run {run.id} is a replay of {run.replay_of}.")
    elif action == "cancel" and run.finished_at is None:
        note = " It is durable, so it will compensate first. Pass --force to skip that." if compensates else ""
        print_line(f"Requested cancellation of run {run.id}.{note}")
    else:
        due = f", due {run.available_at.isoformat()}" if run.state in (RunState.SCHEDULED, RunState.RETRYING) else ""
        due = ", blocked by its dependencies" if run.is_blocked else due
        print_line(f"Run {run.id} {describe_state(run.state)}{due}.")


def _print_result(action: str, result: BulkResult, *, dry_run: bool, as_json: bool) -> None:
    if as_json:
        print_json(result)
    elif dry_run:
        print_line(f"{plural(result.matched, 'run')} matched. Nothing was changed.")
    elif not result.matched:
        print_line("No runs matched. Nothing was changed.")
    else:
        failed = result.matched - result.done - result.skipped if result.done or result.failed else 0
        total = plural(result.matched, "run")
        print_line(f"{action.capitalize()}: {result.done} of {total} done, {result.skipped} skipped, {failed} failed.")
        if action == "delete" and result.skipped:
            print_error("A run is skipped if it has started, or if another run still needs its outcome or its key.")
        for run_id, reason in result.failed:
            print_error(f"Run {run_id}: {reason}")
