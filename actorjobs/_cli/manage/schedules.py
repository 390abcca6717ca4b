"""`actorjobs schedules`: manage schedules and preview cron expressions."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated

import typer

from actorjobs._admin.filters import parse_time
from actorjobs._cli.connection import JsonOption, with_client
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._cli.output import print_json, print_line, print_result
from actorjobs._model.cron import Cron, load_zone
from actorjobs._model.timing import ScheduleState
from actorjobs._runtime.runtime import Runtime, get_admin
from actorjobs._store.reports import ScheduleInfo

app = typer.Typer(no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="SCHEDULE", help="The name of the schedule.")]

LIST_COLUMNS = (
    Column("schedule"),
    Column("job", min_width=16, rank=2),
    Column("tenant", min_width=12, rank=3),
    Column("recurrence", min_width=16),
    Column("next", rank=1),
    Column("last", rank=5),
    Column("missed", rank=4),
    Column("status", min_width=16),
)


@app.command("list")
@with_client
async def list_schedules(runtime: Runtime, as_json: JsonOption = False) -> None:
    """List all schedules with their next and last scheduled times."""
    await _print_schedules(runtime, await runtime.schedules.list(), as_json)


@app.command()
@with_client
async def run(runtime: Runtime, name: Name, as_json: JsonOption = False) -> None:
    """Dispatch a schedule's job now, without changing its next scheduled time."""
    handle = await runtime.schedules.run_now(name)
    print_result({"id": handle.id}, f"run {handle.id}", as_json)


@app.command()
@with_client
async def pause(
    runtime: Runtime,
    name: Name,
    reason: Annotated[str | None, typer.Option(help="A reason to show in `schedules list`.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Pause a schedule. It dispatches no runs until it is resumed."""
    await _print_schedules(runtime, [await runtime.schedules.pause(name, reason=reason)], as_json)


@app.command()
@with_client
async def resume(runtime: Runtime, name: Name, as_json: JsonOption = False) -> None:
    """Resume a paused schedule, starting with its next scheduled time."""
    await _print_schedules(runtime, [await runtime.schedules.resume(name)], as_json)


@app.command()
@with_client
async def delete(
    runtime: Runtime,
    name: Name,
    force: Annotated[
        bool, typer.Option("--force", help="Delete the schedule even if it was declared in code.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Delete a schedule, but keep its runs."""
    await runtime.schedules.delete(name, force=force)
    print_result({"deleted": name}, f"Deleted schedule {name}.", as_json)


@app.command("next")
def next_ticks(
    expression: Annotated[str, typer.Argument(metavar="CRON", help="A quoted cron expression, such as '30 2 * * *'.")],
    tz: Annotated[str, typer.Option(help="The time zone of the expression, such as Europe/Berlin.")] = "UTC",
    since: Annotated[
        str | None, typer.Option("--from", help="Start after this time, such as 2027-03-27T12:00Z. Default: now.")
    ] = None,
    count: Annotated[int, typer.Option(min=1, max=10_000, help="The number of times to show.")] = 5,
    as_json: JsonOption = False,
) -> None:
    """Show when a cron expression fires next. Requires no store or application."""
    cron = Cron(expression, tz)
    tick = datetime.now(UTC) if since is None else parse_time("--from", since)
    ticks: list[datetime] = []
    for _ in range(count):
        tick = cron.next_after(tick)
        ticks.append(tick)
    if as_json:
        print_json([f"{tick:%Y-%m-%dT%H:%MZ}" for tick in ticks])
        return
    for tick in ticks:
        print_line(f"{tick:%Y-%m-%dT%H:%MZ}  {tick.astimezone(load_zone(tz)):%a %Y-%m-%d %H:%M %Z}")


async def _print_schedules(runtime: Runtime, schedules: Sequence[ScheduleInfo], as_json: bool) -> None:
    """Print schedules, with secrets redacted from their payloads."""
    redactors = await get_admin(runtime).reports.redactors()
    print_list([redactors.redact_schedule(schedule) for schedule in schedules], LIST_COLUMNS, _format_row, as_json)


def _format_row(schedule: ScheduleInfo) -> Sequence[object]:
    return (
        schedule.name,
        schedule.job,
        schedule.tenant,
        _format_recurrence(schedule),
        schedule.next_at,
        schedule.last_tick_at,
        schedule.missed,
        _format_status(schedule),
    )


def _format_recurrence(schedule: ScheduleInfo) -> str:
    if schedule.every is not None:
        text = f"every {schedule.every:.10g} s"
    else:
        text = "unknown" if schedule.cron is None else f"{schedule.cron} {schedule.tz}"
    if schedule.start_at is not None:
        text += f" from {schedule.start_at:%Y-%m-%dT%H:%MZ}"
    if schedule.end_at is not None:
        text += f" until {schedule.end_at:%Y-%m-%dT%H:%MZ}"
    return text


def _format_status(schedule: ScheduleInfo) -> str:
    if schedule.state is ScheduleState.ENDED:
        return "ended"
    if schedule.state is ScheduleState.PAUSED:
        return f"paused: {schedule.reason}" if schedule.reason else "paused"
    return schedule.last_error or ("" if schedule.has_worker else "not declared by any active worker")
