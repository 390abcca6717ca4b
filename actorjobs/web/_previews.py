"""Carry a preview from a confirmation page to its form's submission."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping, Sequence

from starlette.responses import Response

from actorjobs._runtime.runtime import get_admin
from actorjobs.web._http import form_value
from actorjobs.web._request import RequestContext


async def save_preview(ctx: RequestContext, path: str, ids: Sequence[str]) -> str:
    """Store the IDs that the confirmation page at `path` counts, and return the value of its `preview` field."""
    token = secrets.token_urlsafe()
    await get_admin(ctx.runtime).operations.save_preview(_derive_id(ctx, path, token), ids)
    return token


async def load_preview(ctx: RequestContext, path: str, form: Mapping[str, Sequence[str]]) -> Sequence[str] | None:
    """Return the IDs that a form confirms, or `None` unless this user has recently previewed them at `path`."""
    token = form_value(form, "preview") or ""
    return await get_admin(ctx.runtime).operations.find_preview(_derive_id(ctx, path, token))


async def refuse_confirmation(ctx: RequestContext, path: str) -> Response:
    """Render the refusal of a form without a valid preview, with a link to the confirmation page at `path`."""
    return await ctx.render.page("preview_expired.html", status=409, preview_url=ctx.render.url(path))


def _derive_id(ctx: RequestContext, path: str, token: str) -> str:
    # The path names the action and the selection, so a token is valid for no other user, action, or selection.
    return hashlib.sha256(ascii((token, ctx.user.name, ctx.scope, path)).encode()).hexdigest()
