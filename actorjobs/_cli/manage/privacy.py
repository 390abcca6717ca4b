"""`actorjobs privacy`: find, export and erase a data subject's personal data."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from typing import Annotated

import typer

from actorjobs._admin.privacy import WAIT_SECONDS, PersonalData
from actorjobs._cli.connection import JsonOption, with_client
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._cli.output import print_error, print_json, print_line, print_title
from actorjobs._runtime.runtime import Runtime
from actorjobs._store.admin.privacy import DataLocation

app = typer.Typer(no_args_is_help=True)

MAX_SHOWN = 50
LOCATION_COLUMNS = (
    Column("kind"),
    Column("id"),
    Column("job", min_width=12, rank=1),
    Column("state", rank=2),
    Column("found in", min_width=16),
)

Where = Annotated[
    list[str],
    typer.Option(help="The data subject: payload.email=ada@example.com or text=VALUE. Repeat to match any."),
]
Tenant = Annotated[str | None, typer.Option(help="Only data that belongs to this tenant.")]
Reason = Annotated[str | None, typer.Option(help="A reason for the audit log, such as a ticket number.")]


@app.command()
@with_client
async def find(runtime: Runtime, where: Where, tenant: Tenant = None, as_json: JsonOption = False) -> None:
    """Show where a data subject's data is stored. This scans the whole store."""
    _print_report(await runtime.privacy.find(*where, tenant=tenant), "Found", as_json)


@app.command()
@with_client
async def export(runtime: Runtime, where: Where, tenant: Tenant = None, reason: Reason = None) -> None:
    """Write a data subject's data to standard output as JSON Lines.

    Secrets are not redacted.
    """
    counts = Counter[str]()
    async for record in runtime.privacy.export(*where, tenant=tenant, reason=reason):
        print_json(record)
        counts[record["kind"]] += 1
    print_error(f"Exported: {_format_counts(counts)}")


@app.command()
@with_client
async def erase(
    runtime: Runtime,
    where: Where,
    tenant: Tenant = None,
    reason: Reason = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Erase the data. The default is a dry run.")] = False,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait for running runs to finish.")] = WAIT_SECONDS,
    as_json: JsonOption = False,
) -> None:
    """Delete a data subject's runs and schedules, and redact all other mentions.

    Exits with status 1 if any data could not be erased.
    """
    data = await runtime.privacy.erase(*where, confirm=yes, tenant=tenant, reason=reason, wait=wait)
    label = "Partially erased" if yes else "Would erase"
    if data.is_erased:
        label = "Erased"
    _print_report(data, label, as_json)
    if not yes:
        print_error("This was a dry run. Pass --yes to erase the data.")
    for error in data.errors:
        print_error(error)
    if data.errors:
        raise typer.Exit(1)


def _print_report(data: PersonalData, label: str, as_json: bool) -> None:
    if as_json:
        print_json({"counts": data.counts, **asdict(data)})
        return
    for title, locations in (
        ("", data.locations),
        ("Excluded (matches only part of a longer word)", data.similar),
    ):
        if locations:
            print_title(title)
            print_list(locations[:MAX_SHOWN], LOCATION_COLUMNS, _format_location)
        if len(locations) > MAX_SHOWN:
            print_line(f"{len(locations) - MAX_SHOWN} more not shown. Use --json to see all.")
    print_line(f"{label}: {_format_counts(data.counts)}")


def _format_location(location: DataLocation) -> tuple[object, ...]:
    return location.kind, location.id, location.job, location.state, ", ".join(location.found_in)


def _format_counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{kind} {count}" for kind, count in counts.items()) or "nothing"
