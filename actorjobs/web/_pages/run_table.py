"""What a table says of a run: what it is about, and why it has failed or does not start."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, cast

from actorjobs._admin.diagnostics.explain import first_line, format_duration
from actorjobs._codec.redaction import REDACTED
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import Run, RunState
from actorjobs.web._render.redaction import value_at
from actorjobs.web._request import RequestContext

MOST_PAIRS: Final = 3
MAX_VALUE_LENGTH: Final = 40
UNSAID: Final = frozenset({"queued", "not due", "running"})
"""Verdicts that the state tells, too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """`pairs` are names and values of the payload. `why` says what went wrong or what the run waits for."""

    id: str
    state: RunState
    job: str
    queue: str
    tenant: str | None
    pairs: Sequence[tuple[str, str]]
    why: str
    progress: Mapping[str, Any] | None
    tries: str
    took: str
    at: datetime


async def build_rows(ctx: RequestContext, runs: Iterable[Run], *, is_shown: bool = False) -> list[Row]:
    """The rows of these runs, as this user may see them. `is_shown`: they are as `RequestContext.shown` returns them."""
    found = [*runs]
    told = found if is_shown else await ctx.redactor.redact(found, truncate=True)
    statuses = await ctx.runtime.runs.statuses(found)
    settings = {one.name: one for one in await ctx.data.queues()} if WAITING & {run.state for run in found} else {}
    now, names = await ctx.data.now(), await ctx.data.names()
    rows: list[Row] = []
    for run in told:
        queue = settings.get(run.queue)
        reason = queue.reason if queue is not None and statuses[run.id] == "paused" else None
        is_over = run.state in TERMINAL
        began = run.attempted_at
        worked = None if began is None or run.state in WAITING else (run.finished_at if is_over else now) or now
        rows.append(
            Row(
                id=run.id,
                state=run.state,
                job=run.job,
                queue=run.queue,
                tenant=run.tenant,
                pairs=pairs(run.payload, names.display_fields(run.job)),
                why=_why(run, statuses[run.id], reason, ctx),
                progress=run.progress if run.state is RunState.RUNNING else None,
                tries=f"{run.failures} of {run.max_attempts}" if run.failures else "",
                took="" if began is None or worked is None else format_duration(worked - began),
                at=run.inserted_at,
            )
        )
    return rows


def _why(run: Run, status: str, reason: str | None, ctx: RequestContext) -> str:
    """In a few words, why the run has failed or does not run."""
    may_read = "payloads" in ctx.user.permissions
    error = run.errors[-1] if run.errors else None
    failed = "" if error is None else first_line(error.message) or error.name
    match run.state:
        case RunState.SUCCEEDED:
            return ""
        case RunState.DEAD_LETTERED:
            return failed or (run.reason or "")
        case RunState.CANCELED:
            return run.reason or "" if may_read else ""
        case RunState.EXPIRED:
            return "did not start in time"
        case _:
            pass
    if status not in UNSAID:
        return f"{status}: {first_line(reason)}" if reason else status
    if run.state is RunState.RETRYING:
        return f"again at {ctx.render.clock(run.available_at)}" + (f": {failed}" if failed else "")
    return f"due at {ctx.render.clock(run.available_at)}" if run.state is RunState.SCHEDULED else ""


def pairs(payload: Any, wanted: Sequence[str] = ()) -> list[tuple[str, str]]:
    """What a payload is about, as names and values: the fields that the job chooses, or the first short ones."""
    if not isinstance(payload, Mapping):
        return [] if payload is None else [("", _short(payload))]
    given = cast("Mapping[str, Any]", payload)
    if wanted:
        found = [(path, value_at(given, path)) for path in wanted]
    else:
        inner = [cast("Mapping[str, Any]", one) for one in given.values() if isinstance(one, Mapping)]
        found = [*given.items(), *(pair for one in inner for pair in one.items())]
    told: list[tuple[str, str]] = []
    for path, value in found:
        if isinstance(value, str | int | float) and value not in ("", REDACTED):
            name, text = field_label(path, value), _short(value)
            if name == "of" and told:  # part 39 of 240
                told[-1] = (told[-1][0], f"{told[-1][1]} of {text}")
            else:
                told.append((name, text))
    return told[:MOST_PAIRS]


def field_label(path: str, value: Any) -> str:
    """`order_id` is called order, and an address needs no name."""
    if isinstance(value, str) and "@" in value:
        return ""
    return path.rpartition(".")[2].removesuffix("_id").replace("_", " ")


def _short(value: Any) -> str:
    text = {True: "yes", False: "no"}[value] if isinstance(value, bool) else first_line(str(value))
    return text if len(text) <= MAX_VALUE_LENGTH else text[: MAX_VALUE_LENGTH - 1] + "…"
