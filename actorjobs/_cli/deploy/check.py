"""`actorjobs check`: whether this version of the application can be deployed."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from actorjobs._cli.app_loader import load_app
from actorjobs._cli.connection import AppArgument, JsonOption
from actorjobs._cli.output import print_error, print_json, print_line, print_table
from actorjobs._cli.schema_check import ADVICE, Outdated, find_outdated
from actorjobs._runtime import PendingReport, Runtime
from actorjobs.errors import SchemaOutdated


def check(
    app_name: AppArgument = None,
    against_pending: Annotated[
        bool,
        typer.Option("--against-pending", help="Also check that this code can perform all waiting and running runs."),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Exit with 1 unless this version of the application can work with its settings and its store."""
    runtime = load_app(app_name)
    report, old = asyncio.run(_check(runtime, against_pending=against_pending))
    startup_errors = runtime.startup_errors
    if old is not None:
        print_error(f"warning: {old}: {ADVICE}")
    for job, names in report.unchecked.items():
        print_error(f"warning: not checked, because they were not found in the code of {job}: {', '.join(names)}")
    if as_json:
        jobs, queues = runtime.job_names, sorted(runtime.declared_queues)
        found = {"startup_errors": startup_errors, "checked": report.checked, "incompatible": report.incompatible}
        print_json({"jobs": jobs, "queues": queues, **found})
    else:
        _print(runtime, report, against_pending=against_pending, is_old=old is not None)
        for part, why in startup_errors.items():
            print_error(f"error: {part} will not be served: {why}")
    if report.incompatible or startup_errors:
        raise typer.Exit(1)


async def _check(runtime: Runtime, *, against_pending: bool) -> tuple[PendingReport, Outdated | None]:
    """Check without upgrading the store; `SchemaOutdated` if it has runs that only an upgraded store can show."""
    nothing = PendingReport(checked=0, incompatible=())
    old = await find_outdated(runtime.settings)
    if old is not None:
        if old.version is not None and against_pending:
            raise SchemaOutdated(f"{old}: {ADVICE}; its runs were not checked")
        return nothing, old
    async with runtime.client():
        return (await runtime.check_pending() if against_pending else nothing), None


def _print(runtime: Runtime, report: PendingReport, *, against_pending: bool, is_old: bool) -> None:
    queues = ", ".join(sorted(runtime.declared_queues)) or "none"
    fine = "settings are fine" if is_old else "settings and schema are fine"
    print_line(f"{len(runtime.job_names)} jobs on queues {queues}; {fine}")
    if against_pending:
        good = report.checked - sum(find_incompatibility.runs for find_incompatibility in report.incompatible)
        print_line(f"{report.checked} runs wait or run; this code can perform {good} of them")
    if report.incompatible:
        print_table(
            "",
            ("job", "version", "runs", "reason", "examples"),
            [(m.job, m.version, m.runs, m.reason, ", ".join(m.examples)) for m in report.incompatible],
        )
