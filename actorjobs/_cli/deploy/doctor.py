"""`actorjobs doctor`: checks everything, and says what is wrong and what to do about it."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._cli.connection import AppOption, JsonOption, system_user
from actorjobs._cli.output import cell, console, print_json
from actorjobs._cli.schema_check import ADVICE, find_outdated
from actorjobs._model.principal import acting_as
from actorjobs._runtime import Finding, Runtime
from actorjobs._support.text import one_line
from actorjobs.errors import ActorJobsError, BrokerUnavailable, InvalidOption, TopologyMismatch

MARKS = {"ok": "ok     ", "warning": "warning", "error": "error  "}


def doctor(
    repair: Annotated[
        bool, typer.Option("--repair", help="Take back runs of dead workers, end runs that are overdue to expire.")
    ] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check settings, store, workers and late runs. Exit with 1 if something is wrong."""
    runtime = load_app_if_any(app_name)
    settings = Finding(check="settings", level="ok", message=f"namespace {runtime.settings.namespace}")
    with acting_as(system_user(), via="cli"):
        findings = [settings, *asyncio.run(_examined(runtime, repair=repair))]
    if as_json:
        print_json({"findings": findings})
    else:
        for finding in findings:
            _print(finding)
    if any(finding.level == "error" for finding in findings):
        raise typer.Exit(1)


async def _examined(runtime: Runtime, *, repair: bool) -> list[Finding]:
    """Do not upgrade the store: an old SQLite file is reported, not examined."""
    try:
        if (old := await find_outdated(runtime.settings)) is not None:
            return [Finding(check="store", level="warning", message=f"{old}; the rest is left out", advice=ADVICE)]
        async with runtime.client():
            reached = Finding(check="store", level="ok", message=f"{runtime.store.url} answers; its schema is current")
            return [reached, *await runtime.diagnose(repair=repair)]
    except (InvalidOption, BrokerUnavailable, TopologyMismatch) as error:
        return [_failed("address" if isinstance(error, InvalidOption) else "broker", error, "see the message")]
    except ActorJobsError as error:
        return [_failed("store", error, "see the message; `actorjobs db check` tells about the schema")]


def _failed(check: str, error: ActorJobsError, advice: str) -> Finding:
    return Finding(check=check, level="error", message=one_line(str(error)), advice=advice)


def _print(finding: Finding) -> None:
    line = cell(f"{MARKS[finding.level]} {finding.check}: {finding.message}")
    line.stylize({"ok": "green", "warning": "yellow", "error": "red"}[finding.level], 0, len(MARKS["ok"]))
    console().print(line, soft_wrap=True)
    if finding.advice:
        console().print(cell(f"        -> {finding.advice}"), soft_wrap=True)
