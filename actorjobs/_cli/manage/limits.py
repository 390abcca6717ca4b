"""`actorjobs limits`: list and change limits."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from actorjobs._cli.connection import JsonOption, with_client, with_creating_client
from actorjobs._cli.fitted_table import Column, print_fitted_table
from actorjobs._cli.output import format_time, print_json, print_line
from actorjobs._runtime.runtime import Runtime, get_admin
from actorjobs._store.reports import LimitUsage
from actorjobs.errors import InvalidOption

app = typer.Typer(no_args_is_help=True)

_RATE = re.compile(r"(\d+)/(?:(\d+(?:\.\d+)?)|([smhd]))")
_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_COLUMNS = (
    Column("key"),  # Operators copy it into other commands, so it is never truncated.
    Column("limit", min_width=24),
    Column("running"),
    Column("waiting"),
    Column("next start", rank=1),
    Column("overridden", rank=2),
    Column("reason", min_width=12, rank=3),
)

Key = Annotated[
    str,
    typer.Argument(
        metavar="KEY", help="A key or name from `limits list`, or a cap: job=NAME, queue=NAME, or tenant=NAME."
    ),
]
Concurrency = Annotated[int | None, typer.Option(min=0, help="The maximum number of concurrent runs. 0 pauses them.")]
Rate = Annotated[str | None, typer.Option(metavar="N/PERIOD", help="The maximum start rate: 10/s, 600/m, or 10/2.5.")]
Reason = Annotated[str | None, typer.Option(help="A reason to show in `limits list` and `runs explain`.")]


@app.command("list")
@with_client
async def list_limits(
    runtime: Runtime,
    limit: Annotated[int, typer.Option("--limit", min=1, max=10_000, help="Show at most this many limits.")] = 50,
    as_json: JsonOption = False,
) -> None:
    """List limits and their usage, ordered by the number of waiting runs."""
    limits = await runtime.limits.list(limit=limit)
    await print_limits(runtime, limits, as_json)
    if len(limits) == limit and not as_json:
        print_line("There may be more limits. Increase --limit to see them.")


@app.command("set")
@with_creating_client
async def set_limit(
    runtime: Runtime,
    key: Key,
    concurrency: Concurrency = None,
    rate: Rate = None,
    reason: Reason = None,
    as_json: JsonOption = False,
) -> None:
    """Override a limit in all processes until the override is cleared.

    A cap applies in addition to the declared limits, and never raises one.
    """
    rule = parse_limit(concurrency, rate, "To restore the declared limit, use `actorjobs limits clear`.")
    await print_limits(runtime, [await runtime.limits.set(key, **rule, reason=reason)], as_json)


@app.command()
@with_creating_client
async def pause(runtime: Runtime, key: Key, reason: Reason = None, as_json: JsonOption = False) -> None:
    """Stop starting runs with this key. Running runs continue."""
    await print_limits(runtime, [await runtime.limits.pause(key, reason=reason)], as_json)


@app.command()
@with_client
async def resume(runtime: Runtime, key: Key, as_json: JsonOption = False) -> None:
    """End an operator's or a handler's pause, and close the circuit breaker. Other limits still apply."""
    await print_limits(runtime, [await runtime.limits.resume(key)], as_json)


@app.command()
@with_client
async def clear(runtime: Runtime, key: Key, as_json: JsonOption = False) -> None:
    """Remove an override and restore the limit that the application declares."""
    await print_limits(runtime, [await runtime.limits.clear(key)], as_json)


def parse_limit(concurrency: int | None, rate: str | None, advice: str) -> dict[str, Any]:
    """Convert `--concurrency` and `--rate` to the keyword arguments of `Limits.set`.

    Raises:
        InvalidOption: The rate is invalid, or neither option is given.
    """
    if concurrency is None and rate is None:
        raise InvalidOption(f"Specify --concurrency or --rate. {advice}")
    if rate is None:
        return {"concurrency": concurrency}
    match = _RATE.fullmatch(rate)
    if match is None:
        raise InvalidOption(
            f"Expected --rate to be a rate such as 10/s, 600/m, 1000/h or 10/2.5 (per 2.5 s), got {rate!r}."
        )
    return {"concurrency": concurrency, "rate": int(match[1]), "per": float(match[2] or _UNITS[match[3]])}


async def print_limits(runtime: Runtime, limits: Sequence[LimitUsage], as_json: bool) -> None:
    limits = await get_admin(runtime).reports.redact_limits(limits)
    if as_json:
        print_json(list(limits))
    elif limits:
        print_fitted_table(_COLUMNS, [_format_row(limit) for limit in limits])
    else:
        print_line("No limits found.")


def _format_row(limit: LimitUsage) -> dict[str, object]:
    is_set = "yes" if limit.is_set else ""
    rule = limit.rule if limit.used_units is None else f"{limit.rule} ({limit.used_units:,} used)"
    waiting = limit.waiting if limit.waiting_units is None else f"{limit.waiting:,} ({limit.waiting_units:,} units)"
    values = limit.key, rule, limit.running, waiting, _format_next_start(limit), is_set, limit.reason
    return {column.name: value for column, value in zip(_COLUMNS, values, strict=True)}


def _format_next_start(limit: LimitUsage) -> object:
    if not limit.is_full:
        return "now"
    if limit.rule.is_paused or limit.rule.concurrency == 0:
        return "paused"
    if limit.paused_until is not None:
        return f"paused until {format_time(limit.paused_until, 'seconds')}"
    return "when a run finishes" if limit.available_at is None else limit.available_at
