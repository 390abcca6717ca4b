"""The Tenants page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from starlette.responses import Response

from actorjobs._admin.operators.tenant_list import PAGE_SIZE
from actorjobs._jobs.limits.partition_key import limit_key
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._runtime.runtime import get_admin
from actorjobs.errors import InvalidOption
from actorjobs.web._auth.permissions import require, require_path
from actorjobs.web._forms.fields import FieldReader
from actorjobs.web._http import form_value, parse_int
from actorjobs.web._request import RequestContext

ACTIONS: Final = ("pause", "resume", "cap", "uncap")


async def list_tenants(ctx: RequestContext) -> Response:
    """Render a page of tenants, starting with the oldest wait."""
    offset = parse_int(ctx.query("offset", "0"))
    page = await ctx.data.tenants(limit=PAGE_SIZE, offset=offset)
    return await ctx.render.page("tenants.html", page=page, offset=offset, element_id=_build_element_id)


def _build_element_id(tenant: str) -> str:
    """Return an ID that stays with the tenant when a live update reorders the rows."""
    return f"tenant-{tenant.encode(errors='replace').hex()}"


async def update_tenant(ctx: RequestContext) -> Response:
    """Pause, resume or cap a tenant, or remove its cap."""
    require(ctx.user, "queues")
    require_path(ctx.user, "/limits")  # Otherwise, a tenant's own staff could lift its pause or its cap.
    action = ctx.request.path_params["action"]
    form = await ctx.form()
    # The name is not in the path, because it can contain slashes, or consist of dots.
    key = limit_key("tenant", check_tenant(form.get("tenant", [""])[0]))
    if action == "pause":
        await ctx.runtime.limits.pause(key, reason=form_value(form, "reason"))
    elif action == "resume":
        await ctx.runtime.limits.resume(key)
    elif action == "cap":
        await _set_cap(ctx, key, form)
    elif action == "uncap":
        await get_admin(ctx.runtime).tenants.remove_cap(key)
    else:
        raise InvalidOption(f"Unknown tenant action {action!r}. Expected one of: {', '.join(ACTIONS)}.")
    return ctx.render.redirect_back(form, "/tenants")


async def _set_cap(ctx: RequestContext, key: str, form: Mapping[str, Sequence[str]]) -> None:
    """Apply the cap form. A blank field keeps its current value."""
    with FieldReader(form) as fields:
        concurrency = fields.integer("concurrency")
        rate = fields.integer("rate")
        per = fields.seconds("per")
    if concurrency is None and rate is None and per is None:
        return
    await ctx.runtime.limits.set(
        key,
        concurrency=concurrency,
        rate=rate,
        per=per,
        reason=form_value(form, "reason") or await get_admin(ctx.runtime).tenants.find_reason(key),
    )
