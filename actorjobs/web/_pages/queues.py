"""The Queues page."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs.errors import InvalidOption
from actorjobs.web._auth.permissions import require
from actorjobs.web._forms.fields import FieldReader, attributed_to
from actorjobs.web._http import form_value
from actorjobs.web._pages.overview import build_queue_rows
from actorjobs.web._request import RequestContext


async def list_queues(ctx: RequestContext) -> Response:
    """Render the queues and their settings."""
    return await ctx.render.page("queues.html", queues=await build_queue_rows(ctx))


def require_queue(ctx: RequestContext) -> str:
    """Return the queue name from the URL.

    Raises:
        PolicyDenied: The user is not allowed to change the queue.
    """
    require(ctx.user, "queues")
    name: str = ctx.request.path_params["name"]
    if not ctx.scope.has_queue(name):
        raise ctx.scope.denied_error()
    return name


async def update_queue(ctx: RequestContext) -> Response:
    """Pause, resume or scale a queue."""
    name = require_queue(ctx)
    action = ctx.request.path_params["action"]
    form = await ctx.form()
    queues = ctx.runtime.queues
    if action == "pause":
        await queues.pause(name, reason=form_value(form, "reason"))
    elif action == "resume":
        await queues.resume(name)
    elif action == "scale":
        with FieldReader(form) as fields:
            concurrency = fields.integer("concurrency")
        with attributed_to("concurrency"):
            await queues.scale(name, concurrency)
    else:
        raise InvalidOption(f"Unknown queue action {action!r}. Expected 'pause', 'resume' or 'scale'.")
    return ctx.render.redirect_back(form, "/queues")
