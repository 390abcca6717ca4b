"""`actorjobs limits`: list and change limits."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated

import typer

from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.output import print_line, print_list
from actorjobs._store.records import LimitUsage
from actorjobs.errors import InvalidOption

app = typer.Typer(help="List and change limits.", no_args_is_help=True)

_RATE = re.compile(r"(\d+)/(?:(\d+(?:\.\d+)?)|([smhd]))")
_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}

Key = Annotated[
    str, typer.Argument(metavar="KEY", help="A key as `limits list` shows it, the name of several, or tenant=NAME.")
]
Concurrency = Annotated[int | None, typer.Option(min=0, help="So many runs may work at once. 0 pauses them.")]
Rate = Annotated[str | None, typer.Option(metavar="N/PERIOD", help="So many runs may start: 10/s, 600/m, or 10/2.5.")]
Reason = Annotated[str | None, typer.Option(help="The reason, which `limits list` and `runs explain` show.")]


@app.command("list")
def list_limits(
    most: Annotated[int, typer.Option("--limit", min=1, max=10_000, help="Show at most so many.")] = 50,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """List limits and how much of them is used, those for which most runs wait first."""
    found = with_client(app_name, lambda runtime: runtime.limits.list(limit=most))
    print_limits(found, as_json)
    if len(found) == most and not as_json:
        print_line("there may be more: --limit")


@app.command("set")
def set_limit(
    key: Key,
    concurrency: Concurrency = None,
    rate: Rate = None,
    reason: Reason = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change a limit in all processes, until it is cleared."""
    count, per = parse_rate(rate)
    if concurrency is None and count is None:
        raise InvalidOption("give --concurrency or --rate; `actorjobs limits clear` goes back to what is declared")
    change = with_client(
        app_name,
        lambda runtime: runtime.limits.set(key, concurrency=concurrency, rate=count, per=per, reason=reason),
    )
    print_limits([change], as_json)


@app.command()
def pause(key: Key, reason: Reason = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Start no more runs with this key. Those at work go on."""
    print_limits([with_client(app_name, lambda runtime: runtime.limits.pause(key, reason=reason))], as_json)


@app.command()
def resume(key: Key, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """End a pause. Other limits of the key hold as before."""
    print_limits([with_client(app_name, lambda runtime: runtime.limits.resume(key))], as_json)


@app.command()
def clear(key: Key, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Go back to the limit that the application declares."""
    print_limits([with_client(app_name, lambda runtime: runtime.limits.clear(key))], as_json)


def parse_rate(text: str | None) -> tuple[int | None, float]:
    """The number of runs and the seconds in which they may start. `InvalidOption`."""
    if text is None:
        return None, 1.0
    found = _RATE.fullmatch(text)
    if found is None:
        raise InvalidOption("--rate is a number of runs in a period: 10/s, 600/m, 1000/h, or 10/2.5 for 2.5 seconds")
    return int(found[1]), float(found[2]) if found[2] else _UNITS[found[3]]


def print_limits(limits: Sequence[LimitUsage], as_json: bool) -> None:
    print_list(limits, ("key", "limit", "running", "waiting", "next start", "set", "reason"), _row, as_json)


def _row(one: LimitUsage) -> Sequence[object]:
    is_set = "yes" if one.is_set else ""
    return one.key, one.rule, one.running, one.waiting, _next_start(one), is_set, one.reason


def _next_start(limit: LimitUsage) -> object:
    if not limit.is_full:
        return "now"
    if limit.rule.is_paused or limit.rule.concurrency == 0:
        return "paused"
    return "when a run ends" if limit.available_at is None else limit.available_at
