"""Apply actions to a single run, to selected runs, or to all runs that match a search."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias

from actorjobs._admin.audit import describe_criteria
from actorjobs._admin.bulk import BulkResult
from actorjobs._admin.filters import parse_time, resolve_filter
from actorjobs._admin.runs import MAX_PAGE_SIZE, Runs, dispatch_replay
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import Run, RunState
from actorjobs._runtime.runtime import get_session, get_store
from actorjobs._support.sequences import batched
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid
from actorjobs.web._auth.permissions import Permission, User, require
from actorjobs.web._request import RequestContext

UNFINISHED: Final = frozenset(RunState) - TERMINAL

ACTION_STATES: Final[Mapping[str, frozenset[RunState]]] = {
    "cancel": UNFINISHED,
    "retry": REOPENABLE,
    "replay": TERMINAL,
    "reschedule": WAITING,
    "delete": WAITING | TERMINAL,
}
"""The run states that each action applies to."""

ACTION_PERMISSIONS: Final[Mapping[str, Permission]] = {
    "cancel": "cancel",
    "retry": "retry",
    "replay": "retry",
    "reschedule": "retry",
    "delete": "delete",
}

RunAction: TypeAlias = Callable[[str], Awaitable[object]]
"""A function that applies an action to the run with the given ID."""


def allowed_actions(user: User, state: RunState | None = None) -> list[str]:
    """Return the actions that the user may apply, optionally to runs in one state."""
    return [
        action
        for action, states in ACTION_STATES.items()
        if ACTION_PERMISSIONS[action] in user.permissions and (state is None or state in states)
    ]


def require_action(ctx: RequestContext, action: str) -> None:
    """Check that the user may apply an action.

    Raises:
        InvalidOption: The action is unknown.
        PolicyDenied: The user lacks the permission.
    """
    if action not in ACTION_STATES:
        raise InvalidOption(f"Unknown action {action!r}. Expected one of: {', '.join(ACTION_STATES)}.")
    require(ctx.user, ACTION_PERMISSIONS[action])


def require_edit_permission(ctx: RequestContext) -> None:
    """Check that the user may replay with an edited payload, which amounts to a dispatch.

    Raises:
        PolicyDenied: The user lacks a permission.
    """
    for permission in ("retry", "payloads", "dispatch"):
        require(ctx.user, permission)


def _bind_action(runs: Runs, action: str, *, reason: str | None, run_at: datetime | None) -> RunAction:
    """Return a function that applies the action to one run."""
    functions: dict[str, RunAction] = {
        "cancel": lambda run_id: runs.cancel(run_id, reason=reason),
        "retry": lambda run_id: runs.retry(run_id, reason=reason),
        "replay": lambda run_id: dispatch_replay(runs, run_id, reason=reason),
        "delete": runs.delete,
    }
    if action == "reschedule":
        if run_at is None:
            raise InvalidOption("Rescheduling requires a time, such as 2026-01-31T12:00Z, or a delay, such as 5m.")
        return lambda run_id: runs.reschedule(run_id, run_at)
    return functions[action]


async def replay_edited(ctx: RequestContext, run: Run, read_payload: Callable[[], Any], reason: str | None) -> str:
    """Replay a run with an edited payload, and return the ID of the new run."""
    # An invalid payload is audited too, because the error can depend on the run's
    # secrets.
    try:
        return await dispatch_replay(ctx.runtime.runs, run.id, payload=read_payload(), reason=reason)
    except PayloadInvalid as error:
        await get_session(ctx.runtime).admin.audit_writer.record_start(
            "replay invalid", f"run {run.id} of {run.job}", tenant=run.tenant
        )
        redactor = await ctx.redactor.for_run(run)
        raise type(error)(redactor.text(str(error))) from None


async def apply_action(
    ctx: RequestContext,
    action: str,
    run: Run,
    *,
    reason: str | None,
    at: str | None,
    children: bool = False,
    force: bool = False,
) -> object:
    """Apply an action to one run.

    Returns:
        The ID of the new run, if the action is a replay.

    Raises:
        InvalidOption: `children` or `force` is set, and the action is not `cancel`.
    """
    if action == "cancel":
        if children:
            await _check_descendants(ctx, run)
        return await ctx.runtime.runs.cancel(run.id, reason=reason, children=children, force=force)
    if children or force:
        raise InvalidOption(f"children and force apply only to cancel, not to {action}.")
    apply = _bind_action(ctx.runtime.runs, action, reason=reason, run_at=parse_due_time(at))
    return await apply(run.id)


async def _check_descendants(ctx: RequestContext, run: Run) -> None:
    """Raise `PolicyDenied` if an unfinished descendant is outside the user's scope."""
    scope = ctx.scope
    if scope.is_unrestricted:
        return
    runs = get_store(ctx.runtime).runs
    ids = await runs.list_unfinished_descendants(run.id)
    for page in batched(ids, MAX_PAGE_SIZE):
        group = await runs.get_each(page)
        if any(isinstance(child, Run) and not scope.contains(child) for child in group):
            raise scope.denied_error()


def parse_due_time(text: str | None) -> datetime | None:
    """Parse an optional due time, given as a timestamp or as a delay from now."""
    return None if text is None else parse_time("at", text, future=True)


async def count_eligible(ctx: RequestContext, action: str, criteria: Mapping[str, Any]) -> int:
    """Count the matching runs that the action applies to."""
    apply_to_matching = _bind_bulk_action(ctx.runtime.runs, action)
    result = await apply_to_matching(**_restrict_states(action, criteria), dry_run=True)
    return result.matched


async def start_operation(
    ctx: RequestContext,
    action: str,
    *,
    criteria: Mapping[str, Any] | None = None,
    ids: Sequence[str] = (),
    reason: str | None = None,
    run_at: datetime | None = None,
    rate: float | None = None,
) -> int:
    """Start a bulk operation in the background.

    The action applies to the runs that match `criteria`, or to `ids` if `criteria` is
    `None`.

    Returns:
        The ID of the operation.
    """
    if not ctx.scope.is_unrestricted:
        for run_id in ids:
            await ctx.data.run(run_id)  # This raises RunNotFound for a run outside the user's scope.
    if criteria is None:
        target = ", ".join(f"run {run_id}" for run_id in ids)
    else:
        target = describe_criteria(resolve_filter(None, criteria))
    runs = ctx.runtime.runs
    apply = _bind_action(runs, action, reason=reason, run_at=run_at)

    async def work(on_progress: Callable[[int, int], object]) -> BulkResult:
        if criteria is not None:
            apply_to_matching = _bind_bulk_action(runs, action, reason=reason, run_at=run_at)
            return await apply_to_matching(**_restrict_states(action, criteria), rate=rate, on_progress=on_progress)
        eligible_ids = await get_store(ctx.runtime).runs.sort_by_position(ids)
        if action == "replay":
            # Skip runs that were already replayed, so that their work is not done twice.
            selected = await get_store(ctx.runtime).runs.get_each(eligible_ids)
            eligible_ids = [run.id for run in selected if isinstance(run, Run) and run.replayed_as is None]
        result = await _apply_to_each(eligible_ids, apply, on_progress)
        return replace(result, skipped=len(ids) - len(eligible_ids))

    return await ctx.state.operations.start(action, target, ctx.scope, work)


def _bind_bulk_action(
    runs: Runs, action: str, *, reason: str | None = None, run_at: datetime | None = None
) -> Callable[..., Awaitable[BulkResult]]:
    """Return a function that applies the action to all runs that match its criteria."""
    functions: dict[str, Callable[..., Awaitable[BulkResult]]] = {
        "cancel": partial(runs.cancel_many, reason=reason),
        "retry": partial(runs.retry_many, reason=reason),
        "replay": partial(runs.replay_many, reason=reason),
        "reschedule": partial(runs.reschedule_many, run_at=run_at),
        "delete": runs.delete_many,
    }
    return functions[action]


def _restrict_states(action: str, criteria: Mapping[str, Any]) -> dict[str, Any]:
    """Limit the criteria to the states that the action applies to.

    Returns:
        The restricted criteria.

    Raises:
        InvalidOption: The action applies to none of the requested states.
    """
    requested = criteria.get("state", list(RunState))
    states = [state for state in RunState if state in requested and state in ACTION_STATES[action]]
    if not states:
        raise InvalidOption(f"Cannot {action} runs in this state.")
    return {**criteria, "state": states}


async def _apply_to_each(ids: Sequence[str], apply: RunAction, on_progress: Callable[[int, int], object]) -> BulkResult:
    failed: list[tuple[str, str]] = []
    for processed, run_id in enumerate(ids, start=1):
        try:
            await apply(run_id)
        except ActorJobsError as error:
            failed.append((run_id, str(error)))
        on_progress(processed, len(ids))
    return BulkResult(matched=len(ids), done=len(ids) - len(failed), failed=tuple(failed[:100]))
