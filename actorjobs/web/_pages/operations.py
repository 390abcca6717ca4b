"""The pages that confirm, start, show and stop bulk operations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from starlette.responses import Response

from actorjobs._admin.cancellations import DeadLetters
from actorjobs._admin.filters import parse_rate
from actorjobs._admin.operators.bulk_operations import ACTIONS
from actorjobs._model.run import RunState
from actorjobs._runtime.runtime import get_admin
from actorjobs.errors import InvalidOption
from actorjobs.web import _actions as actions
from actorjobs.web._actions import BulkAction
from actorjobs.web._forms.fields import FieldReader
from actorjobs.web._http import form_value, parse_int
from actorjobs.web._request import RequestContext
from actorjobs.web._search import get_term

MAX_SELECTED_RUNS: Final = 1000


async def confirm_or_start_operation(ctx: RequestContext) -> Response:
    """Render the confirmation page of a bulk operation on GET, and start it on POST."""
    form = await ctx.form() if ctx.request.method == "POST" else ctx.query_as_form()
    action = await _parse_action(ctx, form)
    at = form_value(form, "at")
    if ctx.request.method == "POST":
        with FieldReader(form) as fields:
            rate = fields.read("rate", parse_rate)
            fields.read("at", actions.parse_run_at)
        operation_id = await actions.start_operation(ctx, action, reason=form_value(form, "reason"), at=at, rate=rate)
        return ctx.render.redirect(f"/operations/{operation_id}")
    preview = await actions.preview_operation(ctx, action)
    dead_letters = DeadLetters()
    if action.name == "cancel":
        dead_letters = await get_admin(ctx.runtime).operations.count_dead_letters(action.criteria, action.ids)
    query = form_value(form, "q") or ""
    return await ctx.render.page(
        "bulk.html",
        action=action.name,
        flags=action.flags,
        overrides=actions.allowed_flags(ctx.user, ACTIONS[action.name].bulk_flags),
        q=query,
        ids=action.ids,
        has_state=get_term(query, "state") is not None,
        run_count=preview.matched,
        dead_letters=dead_letters,
        notes=preview.notes if action.name == "delete" else (),
        sparing_search=actions.spare_dead_letters(query, action.criteria["state"]),
        at=at or "",
    )


async def _parse_action(ctx: RequestContext, form: Mapping[str, Sequence[str]]) -> BulkAction:
    """Parse and authorize the action, the selection and the flags of a form."""
    name = form_value(form, "action") or ""
    actions.require_action(ctx, name)
    flags = actions.read_flags(form)
    if form_value(form, "scope") == "all":
        ids = []
        # An empty search can always be previewed, but applying an action to it requires an
        # explicit confirmation.
        everything = ctx.request.method != "POST" or form_value(form, "everything") is not None
        criteria = await ctx.search.bulk_criteria(form_value(form, "q") or "", everything=everything)
    else:
        ids = list(form.get("id", ()))[:MAX_SELECTED_RUNS]
        if not ids:
            raise InvalidOption("No runs are selected. Select some runs, or choose all matching runs.")
        if not ctx.scope.is_unrestricted:
            ids = [(await ctx.data.run(run_id)).id for run_id in ids]  # A run outside the scope raises RunNotFound.
        criteria = {"state": ACTIONS[name].states}
    states = actions.select_states(name, criteria, flags)
    if name == "replay":  # "Replay" and "Run again" are separate buttons, and each counts only its own runs.
        states = [state for state in states if (state is RunState.SUCCEEDED) == ("again" in flags)]
    return BulkAction(name=name, criteria=criteria | {"state": states}, ids=ids, flags=flags)


async def show_operation(ctx: RequestContext) -> Response:
    """Render the progress of a bulk operation."""
    operation = await ctx.data.operation(parse_int(ctx.request.path_params["id"]))
    return await ctx.render.page(
        "operation.html",
        operation=operation,
        can_stop=operation.action in actions.allowed_actions(ctx.user),
    )


async def stop_operation(ctx: RequestContext) -> Response:
    """Request that a bulk operation stop."""
    operation = await ctx.data.operation(parse_int(ctx.request.path_params["id"]))
    actions.require_action(ctx, operation.action)
    await get_admin(ctx.runtime).operations.stop(operation)
    return ctx.render.redirect(f"/operations/{operation.id}")
