"""`actorjobs audit`: list, export and purge the audit log."""

from __future__ import annotations

from operator import attrgetter
from typing import Annotated

import typer

from actorjobs._admin.audit import MAX_PAGE_SIZE
from actorjobs._admin.filters import parse_time
from actorjobs._cli.confirm import confirm
from actorjobs._cli.connection import JsonOption, Yes, with_client
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._cli.output import print_json, print_line
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.text import plural

app = typer.Typer(no_args_is_help=True)

Since = Annotated[
    str | None, typer.Option(help="Only entries since this time or age: 2h, 7d, 2026-01-31 or 2026-01-31T12:00Z.")
]

LIST_COLUMNS = (
    Column("at", rank=1),
    Column("principal", min_width=10),
    Column("via", rank=4),
    Column("action"),
    Column("target", min_width=44),
    Column("runs", rank=2),
    Column("reason", min_width=16, rank=3),
)


@app.command("list")
@with_client
async def list_entries(
    runtime: Runtime,
    since: Since = None,
    principal: Annotated[str | None, typer.Option(help="Only entries for this user or service.")] = None,
    action: Annotated[str | None, typer.Option(help="Only this action, such as delete, reveal or cancel.")] = None,
    target: Annotated[str | None, typer.Option(help="Only targets that contain this text, such as a run ID.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=MAX_PAGE_SIZE, help="Show at most this many entries.")] = 50,
    as_json: JsonOption = False,
) -> None:
    """List the newest entries."""
    start = None if since is None else parse_time("--since", since)
    entries = await runtime.audit.list(since=start, principal=principal, action=action, target=target, limit=limit)
    print_list(entries, LIST_COLUMNS, attrgetter(*(column.name for column in LIST_COLUMNS)), as_json)


@app.command()
@with_client
async def export(runtime: Runtime, since: Since = None) -> None:
    """Write all entries to standard output as JSON Lines, oldest first."""
    start = None if since is None else parse_time("--since", since)
    async for entry in runtime.audit.export(since=start):
        print_json(entry)


@app.command()
@with_client
async def purge(
    runtime: Runtime,
    before: Annotated[str, typer.Option(help="Delete entries older than this: 365d or 2026-01-31.")],
    yes: Yes = False,
) -> None:
    """Delete old entries.

    If the audit log is append-only, connect as the database user that owns the tables.
    """
    until = parse_time("--before", before)
    if not yes:
        confirm(f"Delete audit entries from before {until:%Y-%m-%d %H:%M %Z}?", abort=True)
    deleted = await runtime.audit.purge(until)
    print_line(f"Deleted {plural(deleted, 'audit entry')}.")
