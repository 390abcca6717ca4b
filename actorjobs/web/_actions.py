"""What people can do with runs: with one, with some, and with all that match a search."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias

from actorjobs._admin.audit import describe_criteria
from actorjobs._admin.filters import parse_time, resolve_filter
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import Run, RunState
from actorjobs._runtime import BulkResult, Runs
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid
from actorjobs.web._auth.permissions import Permission, User, require
from actorjobs.web._request import RequestContext

LIVE: Final = frozenset(RunState) - TERMINAL

VERBS: Final[Mapping[str, frozenset[RunState]]] = {
    "cancel": LIVE,
    "retry": REOPENABLE,
    "replay": TERMINAL,
    "reschedule": WAITING,
    "delete": WAITING | TERMINAL,
}
"""The states of the runs that each can be done to."""

RIGHTS: Final[Mapping[str, Permission]] = {
    "cancel": "cancel",
    "retry": "retry",
    "replay": "retry",
    "reschedule": "retry",
    "delete": "delete",
}

Change: TypeAlias = Callable[[str], Awaitable[object]]


def allowed_actions(user: User, state: RunState | None = None) -> list[str]:
    """What this user can do to a run in this state, or in any."""
    return [
        verb
        for verb, states in VERBS.items()
        if RIGHTS[verb] in user.permissions and (state is None or state in states)
    ]


def require_action(ctx: RequestContext, verb: str) -> None:
    """`InvalidOption` unless there is such a change, `PolicyDenied` unless the user may make it."""
    if verb not in VERBS:
        raise InvalidOption(f"there is nothing called {verb!r}: {', '.join(VERBS)}")
    require(ctx.user, RIGHTS[verb])


def require_edit_permission(ctx: RequestContext) -> None:
    """`PolicyDenied` unless the user may replay with another payload, which is as much as a dispatch."""
    for right in ("retry", "payloads", "dispatch"):
        require(ctx.user, right)


def change_of(runs: Runs, verb: str, *, by: str, reason: str | None, run_at: datetime | None) -> Change:
    """A function that does it to one run."""
    changes: dict[str, Change] = {
        "cancel": lambda run_id: runs.cancel(run_id, reason=reason, by=by),
        "retry": lambda run_id: runs.retry(run_id, reason=reason, by=by),
        "replay": lambda run_id: runs.replay_run(run_id, reason=reason),
        "delete": runs.delete,
    }
    if verb == "reschedule":
        if run_at is None:
            raise InvalidOption("say when: 2026-01-31T12:00Z, or how long from now, like 5m")
        return lambda run_id: runs.reschedule(run_id, run_at, by=by)
    return changes[verb]


async def send(ctx: RequestContext, name: str, value: Any, *, key: str | None = None) -> Run:
    """Send a message to the run that this request is about."""
    require(ctx.user, "dispatch")
    run = await ctx.data.run(ctx.request.path_params["id"])
    await ctx.runtime.runs.send(run.id, name, value, key=key)
    return run


async def replay_edited(ctx: RequestContext, run: Run, read_payload: Callable[[], Any], reason: str | None) -> str:
    """Replay a run with an edited payload, and return the ID of the new run.

    An invalid payload is audited too, because the error can depend on the run's secrets.
    """
    try:
        return await ctx.runtime.runs.replay_run(run.id, payload=read_payload(), reason=reason)
    except PayloadInvalid as error:
        await ctx.runtime.audit.record_start("replay invalid", f"run {run.id} of {run.job}", tenant=run.tenant)
        mask = await ctx.redactor.for_run(run)
        raise type(error)(mask.text(str(error))) from None


async def change_one(ctx: RequestContext, verb: str, run: Run, *, reason: str | None, at: str | None) -> object:
    """Do it to one run."""
    change = change_of(ctx.runtime.runs, verb, by=ctx.user.name, reason=reason, run_at=parse_due_time(at))
    return await change(run.id)


def parse_due_time(text: str | None) -> datetime | None:
    """A time from now on; None for None."""
    return None if text is None else parse_time("the time", text, future=True)


async def count(ctx: RequestContext, verb: str, criteria: Mapping[str, Any]) -> int:
    """How many runs match to which this can be done."""
    return (await _many(ctx.runtime.runs, verb)(**_possible(verb, criteria), dry_run=True)).matched


async def start(
    ctx: RequestContext,
    verb: str,
    *,
    criteria: Mapping[str, Any] | None = None,
    ids: Sequence[str] = (),
    reason: str | None = None,
    run_at: datetime | None = None,
    rate: float | None = None,
) -> int:
    """Do it in the background to the runs with these ids, or to all that match the criteria. Returns the id of the
    operation."""
    for run_id in () if ctx.user.scope.is_unrestricted else ids:
        await ctx.data.run(run_id)
    target = (
        ", ".join(f"run {one}" for one in ids)
        if criteria is None
        else describe_criteria(resolve_filter(None, criteria))
    )
    runs, by = ctx.runtime.runs, ctx.user.name
    change = change_of(runs, verb, by=by, reason=reason, run_at=run_at)

    async def work(on_progress: Callable[[int, int], object]) -> BulkResult:
        if criteria is not None:
            many = _many(runs, verb, by=by, reason=reason, run_at=run_at)
            return await many(**_possible(verb, criteria), rate=rate, on_progress=on_progress)
        left = ids
        if verb == "replay":  # what a newer run does is not done twice
            found = await ctx.runtime.store.runs.get_each(ids)
            left = [run.id for run in found if isinstance(run, Run) and run.replayed_as is None]
        return replace(await _each(left, change, on_progress), skipped=len(ids) - len(left))

    return await ctx.state.operations.start(verb, target, ctx.user.scope, work)


def _many(
    runs: Runs, verb: str, *, by: str | None = None, reason: str | None = None, run_at: datetime | None = None
) -> Callable[..., Awaitable[BulkResult]]:
    """A function that does it to all runs that match."""
    many: dict[str, Callable[..., Awaitable[BulkResult]]] = {
        "cancel": partial(runs.cancel_many, by=by, reason=reason),
        "retry": partial(runs.retry_many, by=by, reason=reason),
        "replay": partial(runs.replay_many, reason=reason),
        "reschedule": partial(runs.reschedule_many, by=by, run_at=run_at),
        "delete": runs.delete_many,
    }
    return many[verb]


def _possible(verb: str, criteria: Mapping[str, Any]) -> dict[str, Any]:
    """The criteria with those states in which it can be done. `InvalidOption` if there are none."""
    states = [state for state in RunState if state in criteria.get("state", list(RunState)) and state in VERBS[verb]]
    if not states:
        raise InvalidOption(f"{verb} cannot be done to runs in this state")
    return {**criteria, "state": states}


async def _each(ids: Sequence[str], change: Change, on_progress: Callable[[int, int], object]) -> BulkResult:
    failed: list[tuple[str, str]] = []
    for number, run_id in enumerate(ids, start=1):
        try:
            await change(run_id)
        except ActorJobsError as error:
            failed.append((run_id, str(error)))
        on_progress(number, len(ids))
    return BulkResult(matched=len(ids), done=len(ids) - len(failed), failed=tuple(failed[:100]))
