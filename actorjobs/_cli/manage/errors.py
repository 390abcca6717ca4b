"""`actorjobs errors`: runs that have failed, by cause."""

from __future__ import annotations

from typing import Annotated

import typer

from actorjobs._admin.filters import parse_rate
from actorjobs._cli.confirm import change
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.manage.runs import replay_one
from actorjobs._cli.output import print_json, print_line, print_list
from actorjobs._cli.selection import Selection
from actorjobs._runtime import Runs
from actorjobs._store.records import ErrorGroup

app = typer.Typer(help="List errors by cause, and replay the runs that they have ended.", no_args_is_help=True)

Group = Annotated[str, typer.Argument(metavar="GROUP", help="The id of the group, from `errors list`.")]


@app.command("list")
def list_errors(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """List the causes for which runs are dead letters or are tried again, the most frequent first."""
    groups = with_client(app_name, lambda runtime: runtime.errors.list())
    print_list(groups, ("group", "job", "dead letters", "retrying", "time", "last error"), _row, as_json)


def _row(group: ErrorGroup) -> tuple[object, ...]:
    shown = f"{group.error.name}: {group.error.message.partition(chr(10))[0]}"
    return group.id, group.job, group.dead_lettered, group.retrying, group.last_at, shown


@app.command()
def show(group_id: Group, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show a group with the traceback of its last error."""
    group = with_client(app_name, lambda runtime: runtime.errors.get(group_id))
    if as_json:
        print_json(group)
        return
    print_line(f"{group.job}: {group.dead_lettered} dead letters, {group.retrying} runs are tried again")
    print_line(f"the last one, in run {group.example}:")
    for line in (group.error.stack or group.error.message).splitlines():
        print_line(f"  {line}")


@app.command()
def replay(
    group_id: Group,
    rate: Annotated[float | None, typer.Option(parser=parse_rate, metavar="N/s", help="At most so many.")] = None,
    reason: Annotated[str | None, typer.Option(help="The reason, which is kept with the new runs.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count them.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create new runs with the payloads of a group's dead letters."""
    selection = Selection(error=group_id, rate=rate, dry_run=dry_run, yes=yes)
    change("replay", selection, replay_one, Runs.replay_many, app_name, as_json, reason=reason)
