"""Apply actions to a single run, to selected runs, or to all runs that match a search."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias

from actorjobs._admin.audit import describe_criteria
from actorjobs._admin.bulk import BulkResult
from actorjobs._admin.filters import build_filter, parse_time
from actorjobs._admin.runs import Runs, dispatch_replay
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import Run, RunState
from actorjobs._runtime.runtime import get_admin
from actorjobs.errors import InvalidOption, PayloadInvalid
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
    try:
        return await get_admin(ctx.runtime).dispatcher.replay_edited(run, read_payload, reason)
    except PayloadInvalid as error:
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
            await ctx.data.check_descendants(run)
        return await ctx.runtime.runs.cancel(run.id, reason=reason, children=children, force=force)
    if children or force:
        raise InvalidOption(f"children and force apply only to cancel, not to {action}.")
    apply = _bind_action(ctx.runtime.runs, action, reason=reason, run_at=parse_due_time(at))
    return await apply(run.id)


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
        target = describe_criteria(build_filter(criteria))
    runs = ctx.runtime.runs
    operations = get_admin(ctx.runtime).operations
    apply = _bind_action(runs, action, reason=reason, run_at=run_at)

    async def work(on_progress: Callable[[int, int], object]) -> BulkResult:
        if criteria is not None:
            apply_to_matching = _bind_bulk_action(runs, action, reason=reason, run_at=run_at)
            return await apply_to_matching(**_restrict_states(action, criteria), rate=rate, on_progress=on_progress)
        return await operations.apply_to_selected(action, ids, apply, on_progress)

    return await operations.start(action, target, repr(ctx.scope), work)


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
    default = ACTION_STATES[action]
    # As in `cancel_many`, dead letters that hold an `Ordered` key are dismissed only on request.
    possible = default | {RunState.DEAD_LETTERED} if action == "cancel" else default
    states = [state for state in RunState if state in criteria.get("state", default) and state in possible]
    if not states:
        raise InvalidOption(f"Cannot {action} runs in this state.")
    return {**criteria, "state": states}
