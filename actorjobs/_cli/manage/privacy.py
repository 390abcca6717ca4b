"""`actorjobs privacy`: find, export and erase the data of one person."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from typing import Annotated

import typer

from actorjobs._admin.privacy import WAIT_SECONDS, PersonalData
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.output import print_error, print_json, print_line, print_table
from actorjobs._runtime import Runtime

app = typer.Typer(help="Find, export and erase the data of one person.", no_args_is_help=True)

MOST_SHOWN = 50

Where = Annotated[
    list[str],
    typer.Option(help="Whose data: payload.email=ada@example.com, or text=VALUE. If it is repeated, each is enough."),
]
Tenant = Annotated[str | None, typer.Option(help="Only what belongs to this tenant.")]
Reason = Annotated[str | None, typer.Option(help="Why, for the record, such as the number of a ticket.")]


@app.command()
def find(where: Where, tenant: Tenant = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show where the data of a person is. It reads the whole store."""
    _print(with_client(app_name, lambda runtime: runtime.privacy.find(*where, tenant=tenant)), "found", as_json)


@app.command()
def export(where: Where, tenant: Tenant = None, reason: Reason = None, app_name: AppOption = None) -> None:
    """Write the data of a person to standard output: one JSON object on each line. Secrets are not masked."""

    async def work(runtime: Runtime) -> Counter[str]:
        counts = Counter[str]()
        async for one in runtime.privacy.export(*where, tenant=tenant, reason=reason):
            print_json(one)
            counts[one["kind"]] += 1
        return counts

    print_error(f"exported: {_told(with_client(app_name, work))}")


@app.command()
def erase(
    where: Where,
    tenant: Tenant = None,
    reason: Reason = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Erase. Without it, this is a dry run.")] = False,
    wait: Annotated[float, typer.Option(min=0, help="Seconds for running runs to end.")] = WAIT_SECONDS,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete the runs and schedules of a person, and remove the person from all else. Exits with 1 if something is
    left."""
    found = with_client(
        app_name,
        lambda runtime: runtime.privacy.erase(*where, confirm=yes, tenant=tenant, reason=reason, wait=wait),
    )
    _print(found, "erased" if found.is_erased else "partly erased" if yes else "would erase", as_json)
    if not yes:
        print_error("this was a dry run: add --yes to erase")
    for problem in found.errors:
        print_error(problem)
    if found.errors:
        raise typer.Exit(1)


def _print(found: PersonalData, verb: str, as_json: bool) -> None:
    if as_json:
        print_json({"counts": found.counts, **asdict(found)})
        return
    for title, places in (
        ("", found.locations),
        ("Left out, because it is only a part of a longer word", found.similar),
    ):
        if places:
            rows = [(one.kind, one.id, one.job, one.state, ", ".join(one.found_in)) for one in places[:MOST_SHOWN]]
            print_table(title, ("kind", "id", "job", "state", "found in"), rows)
        if len(places) > MOST_SHOWN:
            print_line(f"and {len(places) - MOST_SHOWN} more: --json shows all")
    print_line(f"{verb}: {_told(found.counts)}")


def _told(counts: dict[str, int]) -> str:
    return ", ".join(f"{kind} {count}" for kind, count in counts.items()) or "nothing"
