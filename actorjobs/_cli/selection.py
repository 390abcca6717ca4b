"""The options that select runs: the same for every command."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import wraps
from inspect import Signature, signature
from typing import Annotated, Any

import typer

from actorjobs._admin.filters import parse_rate, parse_time
from actorjobs.errors import InvalidOption

State = Annotated[list[str] | None, typer.Option(help="Only runs in this state; may be repeated.")]
Job = Annotated[str | None, typer.Option(help="Only runs of this job; 'mail*' for all that begin with mail.")]
Queue = Annotated[str | None, typer.Option(help="Only runs on this queue.")]
Tenant = Annotated[str | None, typer.Option(help="Only runs of this tenant.")]


@dataclass(frozen=True)
class Filter:
    """The options that filter runs."""

    state: State = None
    job: Job = None
    queue: Queue = None
    tenant: Tenant = None
    tag: Annotated[str | None, typer.Option(help="Only runs with this tag.")] = None
    since: Annotated[
        str | None,
        typer.Option(help="Only runs accepted since this time: 2026-01-31T12:00Z, a day, or 15m, 2h, 7d ago."),
    ] = None
    until: Annotated[str | None, typer.Option(help="Only runs accepted before this time, written like --since.")] = None
    ended_since: Annotated[str | None, typer.Option(help="Only runs that ended since this time.")] = None
    parent: Annotated[str | None, typer.Option(help="Only runs that this run has dispatched.")] = None
    batch: Annotated[str | None, typer.Option(help="Only runs of this batch.")] = None
    search: Annotated[
        str | None, typer.Option(help="Only runs with all these words in job, payload, key, tags or last error.")
    ] = None
    replayed: Annotated[
        bool | None, typer.Option("--replayed/--not-replayed", help="Only runs that were, or were not, replayed.")
    ] = None

    error: Annotated[str | None, typer.Option(help="Only runs with an error of this group: see `errors`.")] = None
    worker: Annotated[str | None, typer.Option(help="Only runs that this worker performs or has performed.")] = None
    key: Annotated[str | None, typer.Option(help="Only the run with this idempotency key.")] = None
    field: Annotated[
        list[str] | None, typer.Option(help="Only runs whose payload has this: order.id=1042. May be repeated.")
    ] = None

    def criteria(self) -> dict[str, Any]:
        """The options that were given, as arguments for `runs.list`."""
        options = {field.name: getattr(self, field.name) for field in fields(Filter)}
        given = {name: value for name, value in options.items() if value not in (None, [])}
        for name in given.keys() & {"since", "until", "ended_since"}:
            given[name] = parse_time(f"--{name.replace('_', '-')}", given[name])
        if "key" in given:
            given["idempotency_key"] = given.pop("key")
        if "field" in given:
            given["payload"] = dict(map(_path_and_text, given.pop("field")))
        return given


def _path_and_text(given: str) -> tuple[str, str]:
    path, equals, text = given.partition("=")
    if not path or not equals:
        raise InvalidOption(f"--field takes a path and a text, like order.id=1042, not {given!r}")
    return path, text


@dataclass(frozen=True)
class Selection(Filter):
    """One run by its id, or all runs that match a filter."""

    run_id: Annotated[
        str | None,
        typer.Argument(
            metavar="[RUN]", help="The id of one run, or its last characters, instead of a filter.", show_default=False
        ),
    ] = None
    everything: Annotated[bool, typer.Option("--all", help="Select all of them, without a filter.")] = False
    limit: Annotated[int | None, typer.Option(min=1, help="Select at most this many runs, the oldest first.")] = None
    rate: Annotated[float | None, typer.Option(parser=parse_rate, metavar="N/s", help="Change at most so many.")] = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the selected runs.")] = False
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False

    def __post_init__(self) -> None:
        criteria = self.criteria()
        for name, value in criteria.items():
            # An unset variable in a script must not select more runs.
            if isinstance(value, str) and not value.strip():
                raise InvalidOption(f"--{name} is empty")
        has_filter = bool(criteria) or self.everything
        if has_filter == (self.run_id is not None):
            raise InvalidOption("give either the id of one run, or a filter like --job, --state or --since, or --all")
        if self.run_id is not None and (self.rate is not None or self.limit is not None or self.dry_run):
            raise InvalidOption("--rate, --limit and --dry-run need a filter or --all, not the id of a run")
        if has_filter and not (self.yes or self.dry_run or sys.stdin.isatty()):
            raise InvalidOption("there is no terminal to ask for confirmation: add --yes, or --dry-run to count first")

    def bulk_options(self) -> dict[str, Any]:
        """What was selected, as arguments for `runs.cancel_many` and its like."""
        return self.criteria() | {"everything": self.everything, "limit": self.limit, "rate": self.rate}


def selects_runs(command: Callable[..., None]) -> Callable[..., None]:
    """Replace the first parameter of a command, a `Filter` or `Selection`, by one option for each of its fields."""
    first, *others = signature(command, eval_str=True).parameters.values()
    options = signature(first.annotation, eval_str=True).parameters

    @wraps(command)
    def with_options(**given: Any) -> None:
        command(first.annotation(**{name: given.pop(name) for name in options}), **given)

    # Typer reads the options of a command from its signature.
    vars(with_options)["__signature__"] = Signature([*options.values(), *others])
    return with_options
