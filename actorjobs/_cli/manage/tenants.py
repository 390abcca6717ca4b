"""`actorjobs tenants`: pause, limit, cancel, export and purge the runs of one tenant."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from actorjobs._admin.limits import Limits
from actorjobs._cli.confirm import change
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.manage.limits import Concurrency, Rate, Reason, parse_rate, print_limits
from actorjobs._cli.manage.runs import BY
from actorjobs._cli.output import print_error, print_json, print_line
from actorjobs._cli.selection import Selection
from actorjobs._jobs import limit_key
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import RunState
from actorjobs._runtime import Runs, Runtime
from actorjobs._store.records import LimitUsage
from actorjobs.errors import InvalidOption

app = typer.Typer(help="Pause, limit, cancel, export and purge the runs of one tenant.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="TENANT", help="The name of the tenant.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Change nothing, and show which runs it is about.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


@app.command()
def pause(
    name: Name, reason: Reason = None, dry_run: DryRun = False, app_name: AppOption = None, as_json: JsonOption = False
) -> None:
    """Start no more runs of a tenant. Running ones go on."""
    _change(name, app_name, dry_run, as_json, lambda limits, key: limits.pause(key, reason=reason))


@app.command()
def limit(
    name: Name,
    concurrency: Concurrency = None,
    rate: Rate = None,
    reason: Reason = None,
    dry_run: DryRun = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Limit how many runs of a tenant work at once, or start in a period."""
    count, per = parse_rate(rate)
    if concurrency is None and count is None:
        raise InvalidOption("give --concurrency or --rate; `actorjobs limits clear tenant=NAME` ends both")

    def work(limits: Limits, key: str) -> Awaitable[LimitUsage]:
        return limits.set(key, concurrency=concurrency, rate=count, per=per, reason=reason)

    _change(name, app_name, dry_run, as_json, work)


@app.command()
def resume(name: Name, dry_run: DryRun = False, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """End the pause of a tenant. Its limits hold as before."""
    _change(name, app_name, dry_run, as_json, lambda limits, key: limits.resume(key))


@app.command()
def cancel(
    name: Name,
    reason: Reason = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Cancel all runs of a tenant that wait or run."""
    selection = Selection(tenant=name, dry_run=dry_run, yes=yes)
    change("cancel", selection, Runs.cancel, Runs.cancel_many, app_name, as_json, reason=reason, by=BY)


@app.command()
def export(name: Name, dry_run: DryRun = False, app_name: AppOption = None) -> None:
    """Write all runs of a tenant with attempts, steps and history to standard output: one JSON object on each line."""
    if dry_run:
        _count(name, app_name, as_json=False)
        return

    async def work(runtime: Runtime) -> int:
        count = 0
        async for one in runtime.runs.export(tenant=name):
            print_json(one)
            count += 1
        return count

    print_error(f"{with_client(app_name, work)} runs")


@app.command()
def purge(
    name: Name,
    dry_run: DryRun = False,
    yes: Yes = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete the schedules and batches of a tenant, and all its runs, with payloads, results and history, except those
    that are running. Schedules in the code of an application come back with its next worker."""
    idle = sorted(state.value for state in WAITING | TERMINAL)
    selection = Selection(tenant=name, state=idle, dry_run=dry_run, yes=yes)

    async def end_others(runtime: Runtime) -> str | None:
        schedules = [one.name for one in await runtime.schedules.list() if one.tenant == name]
        batches = await runtime.store.batches.count(name)
        what = f"{len(schedules)} schedules and {batches} batches"
        shared = await runtime.store.batches.count_shared(name)
        if shared:
            what += f", and {shared} unsuccessful runs from other batches"
        if (schedules or batches or shared) and not dry_run:
            if not yes:  # without their runs, batches would succeed and call `then`
                typer.confirm(f"delete {what}?", err=True, abort=True)
            for schedule in schedules:
                await runtime.schedules.delete(schedule)
            await runtime.store.batches.delete_for_tenant(name)
            await runtime.audit.record_done("delete", f"{batches} batches of tenant {name}", tenant=name)
        return what if schedules or batches or shared else None

    if what := with_client(app_name, end_others):
        print_error(what)
    change("delete", selection, Runs.delete, Runs.delete_many, app_name, as_json)
    if not dry_run and (left := _states(name, app_name).get(RunState.RUNNING)):
        print_error(f"{left} runs are at work: cancel them, and purge again")


def _change(
    name: str,
    app_name: str | None,
    dry_run: bool,
    as_json: bool,
    work: Callable[[Limits, str], Awaitable[LimitUsage]],
) -> None:
    if dry_run:
        _count(name, app_name, as_json)
        return
    key = limit_key("tenant", check_tenant(name))
    print_limits([with_client(app_name, lambda runtime: work(runtime.limits, key))], as_json)


def _states(name: str, app_name: str | None) -> dict[RunState, int]:
    return dict(with_client(app_name, lambda runtime: runtime.runs.count_by_state(tenant=name)))


def _count(name: str, app_name: str | None, as_json: bool) -> None:
    """Print how many runs of the tenant there are."""
    states = {state.value: count for state, count in _states(name, app_name).items() if count}
    if as_json:
        print_json(states)
    else:
        told = ", ".join(f"{count} {state}" for state, count in states.items())
        print_line(f"tenant {name} has {told or 'no runs'}; nothing was changed")
