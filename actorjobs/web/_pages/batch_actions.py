"""The page that confirms the retry or the cancellation of a batch."""

# The page shows the previews and the notes that the public methods don't return.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from starlette.responses import Response

from actorjobs._admin.cancellations import DeadLetters
from actorjobs._model.lifecycle import CANCELABLE
from actorjobs._model.run import RunState
from actorjobs._runtime.runtime import get_admin
from actorjobs.errors import InvalidOption
from actorjobs.web._actions import redirect_with_notes, require_action, spare_dead_letters
from actorjobs.web._http import form_value
from actorjobs.web._previews import load_preview, refuse_confirmation, save_preview
from actorjobs.web._request import RequestContext
from actorjobs.web._search import format_term


async def confirm_or_update_batch(ctx: RequestContext) -> Response:
    """Preview the retry or the cancellation of a batch on GET, and apply it to the previewed runs on POST."""
    action = ctx.request.path_params["action"]
    if action not in ("retry", "cancel"):
        raise InvalidOption(f"Unknown batch action {action!r}. Expected 'retry' or 'cancel'.")
    require_action(ctx, action)
    batches = ctx.runtime.batches
    batch = await batches.get(ctx.request.path_params["id"])
    path = f"/batches/{batch.id}/{action}"
    if ctx.request.method == "POST":
        form = await ctx.form()
        previewed = await load_preview(ctx, path, form)
        if previewed is None:
            return await refuse_confirmation(ctx, path)
        apply = batches._retry if action == "retry" else batches._cancel
        notes = await apply(batch.id, reason=form_value(form, "reason"), previewed=set(previewed))
        return await redirect_with_notes(
            ctx, f"/batches/{batch.id}", action=action, target=f"batch {batch.id}", notes=notes
        )
    dead_letters = DeadLetters()
    if action == "retry":
        preview = await batches._preview_retry(batch.id)
    else:
        preview = await batches._preview_cancel(batch.id)
        criteria = {"batch": batch.id, "state": RunState.DEAD_LETTERED}
        dead_letters = await get_admin(ctx.runtime).operations.count_dead_letters(criteria)
    return await ctx.render.page(
        "batch_action.html",
        action=action,
        batch=batch,
        preview=preview,
        token=await save_preview(ctx, path, preview.ids),
        dead_letters=dead_letters,
        sparing_search=spare_dead_letters(format_term("batch", batch.id), CANCELABLE),
    )
