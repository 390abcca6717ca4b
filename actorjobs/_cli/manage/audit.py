"""`actorjobs audit`: list, export and purge the audit trail."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from actorjobs._admin.audit import MAX_PAGE_SIZE
from actorjobs._admin.filters import parse_time
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.output import print_json, print_line, print_list
from actorjobs._runtime import Runtime
from actorjobs._store.records import AuditEntry

app = typer.Typer(help="List, export and purge the audit trail: who changed what.", no_args_is_help=True)

Since = Annotated[str | None, typer.Option(help="Only entries since then: 2h, 7d, 2026-01-31 or 2026-01-31T12:00Z.")]


@app.command("list")
def list_entries(
    since: Since = None,
    principal: Annotated[str | None, typer.Option(help="Only what this person or program did.")] = None,
    action: Annotated[str | None, typer.Option(help="Only this kind, like delete, reveal or refused.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=MAX_PAGE_SIZE, help="At most so many.")] = 50,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the newest entries."""
    start = None if since is None else parse_time("--since", since)
    found = with_client(
        app_name, lambda runtime: runtime.audit.list(since=start, principal=principal, action=action, limit=limit)
    )
    print_list(found, ("at", "principal", "via", "action", "target", "runs", "reason"), _row, as_json)


@app.command()
def export(since: Since = None, app_name: AppOption = None) -> None:
    """Write all entries to standard output, the oldest first: one JSON object on each line."""
    start = None if since is None else parse_time("--since", since)

    async def work(runtime: Runtime) -> None:
        async for entry in runtime.audit.export(since=start):
            print_json(entry)

    with_client(app_name, work)


@app.command()
def purge(
    before: Annotated[str, typer.Option(help="Delete the entries from before then: 365d or 2026-01-31.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    app_name: AppOption = None,
) -> None:
    """Delete old entries. Where the trail is append-only, this needs the database user who owns the tables."""
    until = parse_time("--before", before)
    if not yes:
        typer.confirm(f"delete the audit trail from before {until:%Y-%m-%d %H:%M %Z}?", err=True, abort=True)
    print_line(f"{with_client(app_name, lambda runtime: runtime.audit.purge(until))} entries are deleted")


def _row(one: AuditEntry) -> Sequence[object]:
    return one.at, one.principal, one.via, one.action, one.target, one.runs, one.reason
