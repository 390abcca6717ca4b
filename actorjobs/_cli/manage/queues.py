"""`actorjobs queues`: list, pause, resume, scale and purge queues."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from actorjobs._cli.confirm import change
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.output import print_list
from actorjobs._cli.selection import Selection
from actorjobs._model.lifecycle import WAITING
from actorjobs._runtime import Runs
from actorjobs._store.records import QueueInfo
from actorjobs.errors import InvalidOption

app = typer.Typer(help="List, pause, resume, scale and purge queues.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="QUEUE", help="The name of the queue.")]


@app.command("list")
def list_queues(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """List all queues with their waiting and running runs."""
    _print(with_client(app_name, lambda runtime: runtime.queues.list()), as_json)


@app.command()
def pause(
    name: Name,
    reason: Annotated[str | None, typer.Option(help="The reason, which is shown in the list of queues.")] = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Pause a queue: its running runs go on, but no other run starts."""
    _print([with_client(app_name, lambda runtime: runtime.queues.pause(name, reason=reason))], as_json)


@app.command()
def resume(name: Name, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Resume a paused queue."""
    _print([with_client(app_name, lambda runtime: runtime.queues.resume(name))], as_json)


@app.command()
def scale(
    name: Name,
    concurrency: Annotated[
        int | None, typer.Argument(min=1, max=10_000, help="How many runs each worker process performs at once.")
    ] = None,
    reset: Annotated[bool, typer.Option("--reset", help="Go back to what the application declares.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change the concurrency of a queue in every worker process, until it is reset."""
    if (concurrency is None) is not reset:
        raise InvalidOption("give either the new concurrency, or --reset")
    _print([with_client(app_name, lambda runtime: runtime.queues.scale(name, concurrency))], as_json)


@app.command()
def purge(
    name: Name,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count them.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete all runs of a queue that wait, due or not. Running runs go on."""
    waiting = Selection(queue=name, state=sorted(WAITING), dry_run=dry_run, yes=yes)
    change("delete", waiting, Runs.delete, Runs.delete_many, app_name, as_json)


def _print(queues: Sequence[QueueInfo], as_json: bool) -> None:
    print_list(queues, ("queue", "waiting", "running", "paused", "concurrency", "reason"), _row, as_json)


def _row(one: QueueInfo) -> Sequence[object]:
    is_paused = "yes" if one.is_paused else "no"
    return one.name, one.waiting, one.running, is_paused, one.concurrency or "as declared", one.reason
