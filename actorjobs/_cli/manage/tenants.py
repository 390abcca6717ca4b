"""`actorjobs tenants`: list tenants, and pause, limit, cancel, export and purge a tenant's runs."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from actorjobs._admin.bulk import BulkResult
from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._admin.limits import Limits
from actorjobs._admin.operators.tenant_list import MAX_PAGE_SIZE, PAGE_SIZE, TenantInfo
from actorjobs._admin.operators.tenants import TenantData
from actorjobs._cli.confirm import change, confirm, print_notes, report_result, show_progress
from actorjobs._cli.connection import JsonOption, Yes, with_client, with_creating_client
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._cli.manage.limits import Concurrency, Rate, Reason, parse_limit, print_limits
from actorjobs._cli.output import format_time, print_error, print_json, print_result
from actorjobs._cli.selection import Selection
from actorjobs._jobs.limits.partition_key import limit_key
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._model.run import RunState
from actorjobs._runtime.runtime import Runtime, get_admin
from actorjobs._store.reports import LimitUsage
from actorjobs._support.text import plural

app = typer.Typer(no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="TENANT", help="The name of the tenant.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the affected runs without changing anything.")]

_COLUMNS = (
    Column("tenant"),  # Operators copy it into other commands, so it is never truncated.
    Column("oldest wait"),
    Column("ready"),
    Column("running"),
    Column("scheduled"),
    Column("paused"),
    Column("cap", rank=1),
    Column("reason", min_width=12, rank=2),
)


@app.command("list")
@with_client
async def list_tenants(
    runtime: Runtime,
    limit: Annotated[int, typer.Option(min=1, max=MAX_PAGE_SIZE, help="Show at most this many tenants.")] = PAGE_SIZE,
    offset: Annotated[int, typer.Option(min=0, help="Skip this many tenants.")] = 0,
    as_json: JsonOption = False,
) -> None:
    """List the tenants that have unfinished runs, a pause or a cap, starting with the oldest wait.

    A waiting run is "ready" once it is due, and "scheduled" until then.
    """
    page = await get_admin(runtime).tenants.list_page(limit=limit, offset=offset)
    print_list(page.tenants, _COLUMNS, _format_row, as_json)
    if page.next_offset is not None:
        print_error(f"There are more tenants. To see them, pass --offset {page.next_offset}.")


def _format_row(tenant: TenantInfo) -> tuple[object, ...]:
    oldest_wait = format_duration(tenant.oldest_age) if tenant.ready else ""
    pauses = [f"{pause.limit} until {format_time(pause.until, 'seconds')}" for pause in tenant.handler_pauses]
    paused = ", ".join(["yes", *pauses] if tenant.is_paused else pauses)
    return tenant.name, oldest_wait, tenant.ready, tenant.running, tenant.scheduled, paused, tenant.cap, tenant.reason


@app.command()
@with_creating_client
async def pause(
    runtime: Runtime, name: Name, reason: Reason = None, dry_run: DryRun = False, as_json: JsonOption = False
) -> None:
    """Stop starting a tenant's runs. Running runs continue."""
    await _change_limit(runtime, name, dry_run, as_json, lambda limits, key: limits.pause(key, reason=reason))


@app.command()
@with_creating_client
async def limit(
    runtime: Runtime,
    name: Name,
    concurrency: Concurrency = None,
    rate: Rate = None,
    reason: Reason = None,
    dry_run: DryRun = False,
    as_json: JsonOption = False,
) -> None:
    """Set a concurrency limit or a rate limit for a tenant."""
    rule = parse_limit(concurrency, rate, "To remove both, use `actorjobs limits clear tenant=NAME`.")
    await _change_limit(runtime, name, dry_run, as_json, lambda limits, key: limits.set(key, **rule, reason=reason))


@app.command()
@with_creating_client
async def resume(runtime: Runtime, name: Name, dry_run: DryRun = False, as_json: JsonOption = False) -> None:
    """Resume a paused tenant. Its limits still apply."""
    await _change_limit(runtime, name, dry_run, as_json, lambda limits, key: limits.resume(key))


@app.command()
@with_client
async def cancel(
    runtime: Runtime,
    name: Name,
    reason: Reason = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    as_json: JsonOption = False,
) -> None:
    """Cancel all of a tenant's unfinished runs and dead letters.

    Durable runs, including dead letters, may compensate. To spare the dead letters, use
    `runs cancel --tenant TENANT` with --state.
    """
    selection = Selection(tenant=name, dry_run=dry_run, yes=yes)
    print_error(f"Dead letters are canceled too. To pass --state, use `runs cancel --tenant {shlex.quote(name)}`.")
    await change(runtime, "cancel", selection, as_json, reason=reason)


@app.command()
@with_client
async def export(runtime: Runtime, name: Name, dry_run: DryRun = False) -> None:
    """Write a tenant's runs to standard output as JSON Lines.

    Each run includes its attempts, steps, messages, history and logs. Messages sent
    to a key that no run has yet follow on their own lines.
    """
    if dry_run:
        await _print_counts(runtime, name, as_json=False)
        return
    count = 0
    async for record in get_admin(runtime).tenants.export(name):
        print_json(record)
        if "run" in record:
            count += 1
    print_error(f"Exported {plural(count, 'run')}.")


@app.command()
@with_client
async def purge(
    runtime: Runtime, name: Name, dry_run: DryRun = False, yes: Yes = False, as_json: JsonOption = False
) -> None:
    """Delete a tenant's schedules, batches, messages and runs, except running runs.

    Payloads, results and history are deleted with the runs. Schedules that are declared
    in code are recreated when the next worker starts.
    """
    Selection(tenant=name, dry_run=dry_run, yes=yes)  # This rejects an empty name, and a prompt without a terminal.
    admin = get_admin(runtime)
    data = await admin.tenants.find(name)
    others = "" if data.has_only_runs else _describe_other_records(data)
    result = BulkResult(matched=data.runs, notes=await admin.tenants.list_warnings(name))
    if not dry_run:
        if not yes:
            print_notes(result.notes)
            runs = plural(data.runs, "run")
            confirm(f"Delete {runs}, {others}?" if others else f"Delete {runs}?", abort=True)
        with show_progress("delete", as_json) as on_progress:
            result = await admin.tenants.purge(name, on_progress)
    if others:
        print_error(f"{'Would delete' if dry_run else 'Deleted'} {others}.")
    report_result("delete", result, dry_run=dry_run, as_json=as_json)
    if not dry_run and (running := (await admin.reports.count_by_state(tenant=name))[RunState.RUNNING]):
        print_error(f"Skipped {plural(running, 'running run')}. Use `tenants cancel`, then purge again.")


def _describe_other_records(data: TenantData) -> str:
    summary = f"{plural(len(data.schedules), 'schedule')} and {plural(data.batches, 'batch')}"
    if data.shared_runs:
        summary += f", and {plural(data.shared_runs, 'unsuccessful run')} from other batches"
    if data.messages:
        summary += f", and {plural(data.messages, 'undelivered message')}"
    return summary


async def _change_limit(
    runtime: Runtime,
    name: str,
    dry_run: bool,
    as_json: bool,
    work: Callable[[Limits, str], Awaitable[LimitUsage]],
) -> None:
    if dry_run:
        await _print_counts(runtime, name, as_json)
        return
    key = limit_key("tenant", check_tenant(name))
    await print_limits(runtime, [await work(runtime.limits, key)], as_json)


async def _print_counts(runtime: Runtime, name: str, as_json: bool) -> None:
    """Print the number of the tenant's runs in each state."""
    counts = await get_admin(runtime).reports.count_by_state(tenant=name)
    states = {state.value: count for state, count in counts.items() if count}
    summary = ", ".join(f"{count} {state}" for state, count in states.items())
    print_result(states, f"Tenant {name}: {summary or 'no runs'}. Nothing was changed.", as_json)
