"""`actorjobs tenants`: pause, limit, cancel, export and purge a tenant's runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from actorjobs._admin.limits import Limits
from actorjobs._admin.runs import Runs
from actorjobs._cli.confirm import change
from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.manage.limits import Concurrency, Rate, Reason, parse_rate, print_limits
from actorjobs._cli.output import print_error, print_json, print_line
from actorjobs._cli.selection import Selection
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._jobs.partitions import limit_key
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import RunState
from actorjobs._runtime.runtime import Runtime, get_session, get_store
from actorjobs._store.reports import LimitUsage
from actorjobs._support.text import plural
from actorjobs.errors import InvalidOption

app = typer.Typer(no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="TENANT", help="The name of the tenant.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the affected runs without changing anything.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]


@app.command()
def pause(
    name: Name, reason: Reason = None, dry_run: DryRun = False, app_name: AppOption = None, as_json: JsonOption = False
) -> None:
    """Stop starting a tenant's runs. Running runs continue."""
    _change_limit(name, app_name, dry_run, as_json, lambda limits, key: limits.pause(key, reason=reason))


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
    """Set a concurrency limit or a rate limit for a tenant."""
    count, per = parse_rate(rate)
    if concurrency is None and count is None:
        raise InvalidOption(
            "Specify --concurrency or --rate. To remove both, use `actorjobs limits clear tenant=NAME`."
        )

    def work(limits: Limits, key: str) -> Awaitable[LimitUsage]:
        return limits.set(key, concurrency=concurrency, rate=count, per=per, reason=reason)

    _change_limit(name, app_name, dry_run, as_json, work)


@app.command()
def resume(name: Name, dry_run: DryRun = False, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Resume a paused tenant. Its limits still apply."""
    _change_limit(name, app_name, dry_run, as_json, lambda limits, key: limits.resume(key))


@app.command()
def cancel(
    name: Name,
    reason: Reason = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Cancel all of a tenant's waiting and running runs."""
    selection = Selection(tenant=name, dry_run=dry_run, yes=yes)
    change("cancel", selection, Runs.cancel, Runs.cancel_many, app_name, as_json, reason=reason)


@app.command()
def export(name: Name, dry_run: DryRun = False, app_name: AppOption = None) -> None:
    """Write a tenant's runs to standard output as JSON Lines.

    Each run includes its attempts, steps, messages, history and logs. Messages sent
    to a key that no run has yet follow on their own lines.
    """
    if dry_run:
        _print_counts(name, app_name, as_json=False)
        return

    async def work(runtime: Runtime) -> int:
        count = 0
        async for record in runtime.runs.export(tenant=name):
            print_json(record)
            count += 1
        after = ""
        while early := await get_store(runtime).inbox.list_early(name, after):
            for address, message in early:
                print_json({"job": address.job, "run_key": address.key, "message": message})
            after = early[-1][1].id
        return count

    print_error(f"Exported {plural(with_client(app_name, work), 'run')}.")


@app.command()
def purge(
    name: Name,
    dry_run: DryRun = False,
    yes: Yes = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete a tenant's schedules, batches, messages and runs, except running runs.

    Payloads, results and history are deleted with the runs. Schedules that are declared
    in code are recreated when the next worker starts.
    """
    states = sorted(state.value for state in WAITING | TERMINAL)
    selection = Selection(tenant=name, state=states, dry_run=dry_run, yes=yes)

    async def delete_related(runtime: Runtime) -> str | None:
        schedules = [schedule.name for schedule in await runtime.schedules.list() if schedule.tenant == name]
        batches = await get_store(runtime).batches.count(name)
        summary = f"{plural(len(schedules), 'schedule')} and {plural(batches, 'batch')}"
        shared = await get_store(runtime).batches.count_shared(name)
        if shared:
            summary += f", and {plural(shared, 'unsuccessful run')} from other batches"
        messages = await get_store(runtime).inbox.count_early(name)
        if messages:
            summary += f", and {plural(messages, 'undelivered message')}"
        has_related = bool(schedules or batches or shared or messages)
        if has_related and not dry_run:
            # Delete the batches first. If their runs were deleted first, the batches
            # would succeed and dispatch their `then` callbacks.
            if not yes:
                typer.confirm(f"Delete {summary}?", err=True, abort=True)
            for schedule in schedules:
                await runtime.schedules.delete(schedule, force=True)
            await get_store(runtime).batches.delete_for_tenant(name)
            await get_session(runtime).admin.audit_writer.record_done(
                "delete", f"{plural(batches, 'batch')} of tenant {name}", tenant=name
            )
            if messages:
                deleted = plural(await get_store(runtime).inbox.delete_early(name), "message")
                await get_session(runtime).admin.audit_writer.record_done(
                    "delete", f"{deleted} of tenant {name}", tenant=name
                )
        return summary if has_related else None

    summary = with_client(app_name, delete_related)
    if summary:
        print_error(f"{'Would delete' if dry_run else 'Deleted'} {summary}.")
    change("delete", selection, Runs.delete, Runs.delete_many, app_name, as_json)
    if not dry_run and (running := _count_by_state(name, app_name).get(RunState.RUNNING)):
        print_error(f"Skipped {plural(running, 'running run')}. Use `tenants cancel`, then purge again.")


def _change_limit(
    name: str,
    app_name: str | None,
    dry_run: bool,
    as_json: bool,
    work: Callable[[Limits, str], Awaitable[LimitUsage]],
) -> None:
    if dry_run:
        _print_counts(name, app_name, as_json)
        return
    key = limit_key("tenant", check_tenant(name))
    print_limits([with_client(app_name, lambda runtime: work(runtime.limits, key), create=True)], as_json)


def _count_by_state(name: str, app_name: str | None) -> dict[str, int]:
    return dict(with_client(app_name, lambda runtime: runtime.runs.counts(tenant=name)).states)


def _print_counts(name: str, app_name: str | None, as_json: bool) -> None:
    """Print the number of the tenant's runs in each state."""
    states = {state: count for state, count in _count_by_state(name, app_name).items() if count}
    if as_json:
        print_json(states)
    else:
        summary = ", ".join(f"{count} {state}" for state, count in states.items())
        print_line(f"Tenant {name}: {summary or 'no runs'}. Nothing was changed.")
