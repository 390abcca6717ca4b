"""`actorjobs schedules`: list, run, pause and resume schedules, and show when a cron expression fires."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated

import typer

from actorjobs._admin.filters import parse_time
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.output import print_json, print_line, print_list
from actorjobs._model.cron import Cron, load_zone
from actorjobs._runtime import Runtime
from actorjobs._runtime.redaction import RedactorRegistry
from actorjobs._store.records import ScheduleInfo

app = typer.Typer(help="List, run, pause and resume schedules.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="SCHEDULE", help="The name of the schedule.")]


@app.command("list")
def list_schedules(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """List all schedules with their next and last ticks."""
    _print(app_name, as_json, lambda runtime: runtime.schedules.list())


@app.command()
def run(name: Name, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Make a run at once. The next tick stays as it is."""
    handle = with_client(app_name, lambda runtime: runtime.schedules.run_now(name))
    if as_json:
        print_json({"id": handle.id})
    else:
        print_line(f"run {handle.id}")


@app.command()
def pause(
    name: Name,
    reason: Annotated[str | None, typer.Option(help="The reason, which is shown in the list of schedules.")] = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Pause a schedule: it makes no runs until it is resumed."""
    _print(app_name, as_json, lambda runtime: _one(runtime.schedules.pause(name, reason=reason)))


@app.command()
def resume(name: Name, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Resume a paused schedule with its next tick from now."""
    _print(app_name, as_json, lambda runtime: _one(runtime.schedules.resume(name)))


@app.command("next")
def next_ticks(
    expression: Annotated[str, typer.Argument(metavar="CRON", help="Five fields in quotes, like '30 2 * * *'.")],
    tz: Annotated[str, typer.Option(help="The time zone that it is read in, like Europe/Berlin.")] = "UTC",
    since: Annotated[
        str | None, typer.Option("--from", help="Ticks after this time, like 2027-03-27T12:00Z. Default: now.")
    ] = None,
    count: Annotated[int, typer.Option(min=1, max=10_000, help="The number of ticks.")] = 5,
    as_json: JsonOption = False,
) -> None:
    """Show the next ticks of a cron expression. Needs neither a store nor an application."""
    cron = Cron(expression, tz)
    tick = datetime.now(UTC) if since is None else parse_time("--from", since)
    ticks = [tick := cron.next_after(tick) for _ in range(count)]
    if as_json:
        print_json([f"{tick:%Y-%m-%dT%H:%MZ}" for tick in ticks])
        return
    for tick in ticks:
        print_line(f"{tick:%Y-%m-%dT%H:%MZ}  {tick.astimezone(load_zone(tz)):%a %Y-%m-%d %H:%M %Z}")


async def _one(schedule: Awaitable[ScheduleInfo]) -> Sequence[ScheduleInfo]:
    return [await schedule]


def _print(app_name: str | None, as_json: bool, ask: Callable[[Runtime], Awaitable[Sequence[ScheduleInfo]]]) -> None:
    """Print what `ask` returns, without the secrets in payloads."""

    async def work(runtime: Runtime) -> Sequence[ScheduleInfo]:
        found, redactors = await ask(runtime), await RedactorRegistry(runtime).refresh()
        return [replace(one, payload=redactors.for_job(one.job, one.payload).content(one.payload)) for one in found]

    columns = ("schedule", "job", "times", "next", "last", "missed", "remarks")
    print_list(with_client(app_name, work), columns, _row, as_json)


def _row(one: ScheduleInfo) -> Sequence[object]:
    return one.name, one.job, _times(one), one.next_at, one.last_tick_at, one.missed, _remarks(one)


def _times(schedule: ScheduleInfo) -> str:
    if schedule.every is not None:
        return f"every {schedule.every:g} s"
    return "unknown" if schedule.cron is None else f"{schedule.cron} {schedule.tz}"


def _remarks(schedule: ScheduleInfo) -> str:
    if schedule.is_paused:
        return f"paused: {schedule.reason}" if schedule.reason else "paused"
    return schedule.last_error or ("" if schedule.has_worker else "not declared by any living worker")
