"""The options that commands share for selecting runs."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from functools import wraps
from inspect import Signature, signature
from typing import TYPE_CHECKING, Annotated, Any, Self

import typer

from actorjobs._admin.filters import parse_rate, parse_time
from actorjobs._cli.connection import Yes
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._runtime.runtime import Runtime

BulkRate = Annotated[float | None, typer.Option(parser=parse_rate, metavar="N/s", help="The maximum rate of changes.")]
State = Annotated[list[str] | None, typer.Option(help="Only runs in this state. Repeatable.")]
Job = Annotated[str | None, typer.Option(help="Only runs of this job. Use 'mail*' to match a prefix.")]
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
        typer.Option(help="Only runs dispatched since this time (2026-01-31T12:00Z), date, or age (15m, 2h, 7d)."),
    ] = None
    until: Annotated[str | None, typer.Option(help="Only runs dispatched before this time. See --since.")] = None
    finished_since: Annotated[str | None, typer.Option(help="Only runs that finished since this time.")] = None
    parent: Annotated[str | None, typer.Option(help="Only runs dispatched by this run.")] = None
    batch: Annotated[str | None, typer.Option(help="Only runs in this batch.")] = None
    search: Annotated[
        str | None, typer.Option(help="Only runs with all these terms in their job, payload, key, tags or last error.")
    ] = None
    replayed: Annotated[
        bool | None, typer.Option("--replayed/--not-replayed", help="Only runs that have (or have not) been replayed.")
    ] = None

    error: Annotated[str | None, typer.Option(help="Only runs with this error class or group. See `errors list`.")] = (
        None
    )
    worker: Annotated[str | None, typer.Option(help="Only runs performed by this worker, now or earlier.")] = None
    key: Annotated[str | None, typer.Option(help="Only the run with this idempotency key.")] = None
    field: Annotated[
        list[str] | None, typer.Option(help="Only runs with this payload value, such as order.id=1042. Repeatable.")
    ] = None

    async def resolve_parent(self, runtime: Runtime) -> Self:
        """Return these options with a short `--parent` ID expanded to the full ID."""
        if self.parent is None:
            return self
        return replace(self, parent=await runtime.runs.find(self.parent))

    def criteria(self) -> dict[str, Any]:
        """Return the options that were set, as keyword arguments for `runs.list`."""
        options = {field.name: getattr(self, field.name) for field in fields(Filter)}
        criteria = {name: value for name, value in options.items() if value not in (None, [])}
        for name in criteria.keys() & {"since", "until", "finished_since"}:
            criteria[name] = parse_time(f"--{name.replace('_', '-')}", criteria[name])
        if "key" in criteria:
            criteria["idempotency_key"] = criteria.pop("key")
        if "field" in criteria:
            criteria["payload"] = dict(map(_parse_field, criteria.pop("field")))
        return criteria


def _parse_field(option: str) -> tuple[str, str]:
    path, equals, value = option.partition("=")
    if not path or not equals:
        raise InvalidOption(f"Expected --field PATH=VALUE, such as order.id=1042, got {option!r}.")
    return path, value


@dataclass(frozen=True)
class Selection(Filter):
    """A single run ID, or a filter with options for bulk actions."""

    run_id: Annotated[
        str | None,
        typer.Argument(metavar="RUN", help="A full or short run ID, instead of a filter.", show_default=False),
    ] = None
    everything: Annotated[bool, typer.Option("--all", help="Select all eligible runs, without a filter.")] = False
    limit: Annotated[int | None, typer.Option(min=1, help="Select at most this many runs, oldest first.")] = None
    rate: BulkRate = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the selected runs.")] = False
    yes: Yes = False

    def __post_init__(self) -> None:
        criteria = self.criteria()
        for name, value in criteria.items():
            # An unset variable in a script must not widen the selection.
            if isinstance(value, str) and not value.strip():
                option = "key" if name == "idempotency_key" else name
                raise InvalidOption(f"--{option} must not be empty.")
        has_filter = bool(criteria) or self.everything
        if has_filter == (self.run_id is not None):
            raise InvalidOption(
                "Specify a run ID, a filter (such as --job), or --all. A run ID cannot be combined with the others."
            )
        if self.run_id is not None and (self.rate is not None or self.limit is not None or self.dry_run):
            raise InvalidOption(
                "--rate, --limit and --dry-run require a filter or --all and cannot be used with a run ID."
            )
        if has_filter and not (self.yes or self.dry_run or sys.stdin.isatty()):
            raise InvalidOption(
                "Cannot prompt for confirmation without a terminal. Pass --yes, or --dry-run to preview."
            )

    def bulk_options(self) -> dict[str, Any]:
        """Return the selection as keyword arguments for the `runs.*_many` methods."""
        return self.criteria() | {"everything": self.everything, "limit": self.limit, "rate": self.rate}


def selects_runs(command: Callable[..., None]) -> Callable[..., None]:
    """Expand a command's leading `Filter` or `Selection` into one option per field."""
    first, *others = signature(command, eval_str=True).parameters.values()
    options = signature(first.annotation, eval_str=True).parameters

    @wraps(command)
    def with_options(**kwargs: Any) -> None:
        command(first.annotation(**{name: kwargs.pop(name) for name in options}), **kwargs)

    # Typer reads the options of a command from its signature.
    vars(with_options)["__signature__"] = Signature([*options.values(), *others])
    return with_options
