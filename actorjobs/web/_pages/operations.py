"""The pages that confirm, start, show and stop bulk operations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final
from urllib.parse import urlencode

from starlette.responses import Response

from actorjobs._admin.audit import OMITTED
from actorjobs._admin.cancellations import DeadLetters
from actorjobs._admin.filters import parse_rate
from actorjobs._admin.operators.bulk_operations import ACTIONS
from actorjobs._model.run import RunState
from actorjobs._runtime.runtime import get_admin
from actorjobs._store.search.filters import list_error_classes
from actorjobs._store.search.terms import parse_terms
from actorjobs.errors import InvalidOption
from actorjobs.web import _actions as actions
from actorjobs.web._actions import BulkAction
from actorjobs.web._forms.fields import FieldReader
from actorjobs.web._http import form_value, parse_int
from actorjobs.web._previews import load_preview, refuse_confirmation, save_preview
from actorjobs.web._request import RequestContext
from actorjobs.web._search import FILTERS, get_term

MAX_PREVIEWED_RUNS: Final = 250_000
"""The limit on a confirmation page, which lists and stores the IDs while the user waits."""
_PUBLIC_FILTERS: Final = FILTERS.keys() - {"tag", "key", "error"}
"""The filters whose values cannot come from a payload."""


async def confirm_or_start_operation(ctx: RequestContext) -> Response:
    """Render the confirmation page of a bulk operation on GET, and start it on POST."""
    form = await ctx.form() if ctx.request.method == "POST" else ctx.query_as_form()
    action = await _parse_action(ctx, form)
    if ctx.request.method == "POST":
        return await _start_previewed(ctx, action, form)
    command = await actions.build_command(ctx, action)
    query = form_value(form, "q") or ""
    path = _build_preview_path(action, query)
    # A form that is shown again with an error must not come back with more runs.
    earlier = None if ctx.forms.failed is None else await load_preview(ctx, path, ctx.forms.failed.values or {})
    if earlier is not None:
        command = command.limit_to(earlier)
    preview = await command.preview(max_runs=MAX_PREVIEWED_RUNS)
    dead_letters = await command.count_dead_letters() if action.name == "cancel" else DeadLetters()
    return await ctx.render.page(
        "bulk.html",
        action=action.name,
        flags=action.flags,
        overrides=actions.allowed_flags(ctx.user, ACTIONS[action.name].bulk_flags),
        q=query,
        times=() if action.ids else ctx.search.list_times(query),
        ids=action.ids,
        has_state=get_term(query, "state") is not None,
        spares_recovered=list_error_classes(action.criteria.get("error")) and get_term(query, "state") is None,
        run_count=preview.matched,
        dead_letters=dead_letters,
        notes=preview.notes if action.name == "delete" else (),
        sparing_search=actions.spare_dead_letters(query, action.criteria["state"]),
        at=form_value(form, "at") or "",
        token=await save_preview(ctx, path, preview.ids),
    )


async def _start_previewed(ctx: RequestContext, action: BulkAction, form: Mapping[str, Sequence[str]]) -> Response:
    query = form_value(form, "q") or ""
    path = _build_preview_path(action, query)
    previewed = await load_preview(ctx, path, form)
    if previewed is None:
        return await refuse_confirmation(ctx, path)
    with FieldReader(form) as fields:
        rate = fields.read("rate", parse_rate)
        fields.read("at", partial(actions.parse_run_at, ctx))
    operation_id = await actions.start_operation(
        ctx,
        action,
        reason=form_value(form, "reason"),
        at=form_value(form, "at"),
        rate=rate,
        target=_describe_search(query),
        previewed=previewed,
    )
    # The searched values may be personal data, so they are in the user's URL, and not in the stored operation.
    has_omitted_values = not action.ids and OMITTED in _describe_search(query)
    suffix = f"?{urlencode({'search': query})}" if has_omitted_values else ""
    return ctx.render.redirect(f"/operations/{operation_id}{suffix}")


def _build_preview_path(action: BulkAction, query: str) -> str:
    """Return the path of the confirmation page of an action."""
    selection = {"id": action.ids} if action.ids else {"scope": ["all"]}
    fields = {"action": action.name, "q": query, **selection, **dict.fromkeys(action.flags, "true")}
    return f"/runs/bulk?{urlencode(fields, doseq=True)}"


def _describe_search(query: str) -> str:
    """Format a search as the target of an operation, omitting possible payload values."""
    terms: list[str] = []
    for term in parse_terms(query):
        if term.name in _PUBLIC_FILTERS:
            terms.append(term.written)
        else:
            terms.append(f"{term.name}:{OMITTED}" if term.name else OMITTED)
    return f"runs with {' '.join(terms)}" if terms else "all runs"


async def _parse_action(ctx: RequestContext, form: Mapping[str, Sequence[str]]) -> BulkAction:
    """Parse and authorize the action, the selection and the flags of a form."""
    name = form_value(form, "action") or ""
    actions.require_action(ctx, name)
    flags = actions.read_flags(form)
    actions.require_flags(ctx, flags)
    if form_value(form, "scope") == "all":
        ids = []
        # An empty search can always be previewed, but applying an action to it requires an
        # explicit confirmation.
        everything = ctx.request.method != "POST" or form_value(form, "everything") is not None
        criteria = await ctx.search.bulk_criteria(form_value(form, "q") or "", everything=everything)
    else:
        ids = list(form.get("id", ()))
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
    query = ctx.query("search")
    return await ctx.render.page(
        "operation.html",
        operation=operation,
        target=operation.target.replace(_describe_search(query), f"runs with {query}") if query else operation.target,
        can_stop=operation.action in actions.allowed_actions(ctx.user),
    )


async def stop_operation(ctx: RequestContext) -> Response:
    """Request that a bulk operation stop."""
    operation = await ctx.data.operation(parse_int(ctx.request.path_params["id"]))
    actions.require_action(ctx, operation.action)
    await get_admin(ctx.runtime).operations.stop(operation)
    return ctx.render.redirect(f"/operations/{operation.id}")
