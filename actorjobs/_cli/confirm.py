"""Changes the selected runs: asks for confirmation, shows the progress and prints what was done."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import typer

from actorjobs._cli.connection import with_client, with_run
from actorjobs._cli.output import print_error, print_json, print_line, progress_bar
from actorjobs._cli.selection import Selection
from actorjobs._model.run import Run, RunState
from actorjobs._runtime import BulkResult, Runtime
from actorjobs._runtime.redaction import redact_runs

ChangeOne = Callable[..., Awaitable[Run | None]]
"""Such as `Runs.cancel`; None if the run is gone then."""
ChangeMany = Callable[..., Awaitable[BulkResult]]
"""Such as `Runs.cancel_many`."""


def change(
    verb: str,
    selection: Selection,
    one: ChangeOne,
    many: ChangeMany,
    app_name: str | None,
    as_json: bool,
    **options: Any,
) -> None:
    """Change the selected run, or all that match the filter; exit with 1 if that failed for one of them."""
    if selection.run_id is not None:

        async def work(runtime: Runtime, run_id: str) -> tuple[str, Sequence[Run]]:
            run = await one(runtime.runs, run_id, **options)
            return run_id, [] if run is None else await redact_runs(runtime, [run])

        run_id, changed = with_run(app_name, selection.run_id, work)
        if changed:
            print_change(changed[0], as_json, replays=verb == "replay")
        elif as_json:
            print_json({"deleted": run_id})
        else:
            print_line(f"run {run_id} is deleted")
        return
    result = with_client(app_name, lambda runtime: _change_many(runtime, verb, selection, many, as_json, options))
    _print_result(verb, result, is_dry_run=selection.dry_run, as_json=as_json)
    if result.failed:
        raise typer.Exit(1)


async def _change_many(
    runtime: Runtime, verb: str, selection: Selection, many: ChangeMany, as_json: bool, options: dict[str, Any]
) -> BulkResult:
    options = selection.bulk_options() | options
    if selection.dry_run or not selection.yes:
        counted = await many(runtime.runs, **options, dry_run=True)
        if selection.dry_run or not counted.matched or not typer.confirm(f"{verb} {counted.matched} runs?", err=True):
            return counted
    with progress_bar(is_hidden=as_json) as bar:
        task = bar.add_task(verb, total=None)

        def show(processed: int, of: int) -> None:
            bar.update(task, completed=processed, total=of)

        return await many(runtime.runs, **options, on_progress=None if bar.disable else show)


def print_change(run: Run, as_json: bool, *, replays: bool = False) -> None:
    """Print how a run is after a change."""
    if as_json:
        print_json(run)
    elif replays:
        print_line(f"run {run.id} replays {run.replay_of}")
    elif run.cancel_requested_at is not None and run.finished_at is None:
        print_line(f"run {run.id} is asked to end")
    else:
        due = f", due {run.available_at.isoformat()}" if run.state in (RunState.SCHEDULED, RunState.RETRYING) else ""
        due = ", after others" if run.is_blocked else due
        print_line(f"run {run.id} is {run.state}{due}")


def _print_result(verb: str, result: BulkResult, *, is_dry_run: bool, as_json: bool) -> None:
    if as_json:
        print_json(result)
    elif is_dry_run:
        print_line(f"{result.matched} runs match, nothing was changed")
    elif not result.matched:
        print_line("no runs match, nothing was changed")
    else:
        failed = result.matched - result.done - result.skipped if result.done or result.failed else 0
        print_line(f"{verb}: {result.done} of {result.matched} runs done, {result.skipped} skipped, {failed} failed")
        for run_id, reason in result.failed:
            print_error(f"run {run_id}: {reason}")
