"""The page that edits a run's payload and replays the run."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._admin.operators.bulk_operations import ACTIONS
from actorjobs._model.run import get_unset_fields
from actorjobs.web import _actions as actions
from actorjobs.web._http import form_value
from actorjobs.web._pages.drafts import load_draft, replay_edited
from actorjobs.web._pages.payload_form import PayloadForm
from actorjobs.web._pages.runs import check_editable
from actorjobs.web._request import RequestContext


async def edit_and_replay(ctx: RequestContext) -> Response:
    """Render the payload editor, or replay the run with the submitted payload."""
    actions.require_edit_permission(ctx)
    run = await ctx.data.run(ctx.request.path_params["id"])
    draft = await load_draft(ctx, run)
    definition = draft.definition
    form = PayloadForm(
        definition.payload.codec,
        definition.hidden_fields,
        ctx.render.zone,
        shown=draft.redacted,
        original=draft.payload,
        edited=get_unset_fields(run),
    )
    submitted = await ctx.form() if ctx.request.method == "POST" else None
    # The flag never depends on the run's state, which may have changed since the form was opened.
    flags = actions.read_flags(ctx.query_as_form() if submitted is None else submitted)
    options = actions.parse_flags(ctx, flags, ACTIONS["replay"].flags, "replay")
    if submitted is not None:
        reason = form_value(submitted, "reason")
        with form.attribute_errors(draft.redactor.text):
            new_id, _, notes = await replay_edited(ctx, draft, lambda: form.read(submitted), reason=reason, **options)
        return await actions.redirect_with_notes(
            ctx, f"/runs/{new_id}", action="replay", target=f"run {new_id}", notes=notes
        )
    recovery = await ctx.data.recovery(run)
    if not ctx.forms.has_failed("edit"):  # A refused edit stays on the page, even if the run has changed since.
        check_editable(run, recovery, flags)
    return await ctx.render.page(
        "edit.html", run=run, recovery=recovery, flag=next(iter(flags), None), form=form, warning=draft.warning
    )
