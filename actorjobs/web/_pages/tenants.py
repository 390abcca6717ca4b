"""The Tenants page."""

from __future__ import annotations

from functools import partial

from starlette.responses import Response

from actorjobs._admin.operators.tenant_list import PAGE_SIZE
from actorjobs._jobs.options.spec import check_tenant
from actorjobs.web._actions import load_notes
from actorjobs.web._http import parse_int
from actorjobs.web._pages.limits import NOTES_TARGET, apply_form, build_element_id
from actorjobs.web._request import RequestContext


async def list_tenants(ctx: RequestContext) -> Response:
    """Render a page of tenants, starting with the oldest wait."""
    offset = parse_int(ctx.query("offset", "0"))
    return await ctx.render.page(
        "tenants.html",
        page=await ctx.data.tenants(limit=PAGE_SIZE, offset=offset),
        offset=offset,
        element_id=partial(build_element_id, "tenant"),
        notes=await load_notes(ctx, NOTES_TARGET),
    )


async def update_tenant(ctx: RequestContext) -> Response:
    """Pause, resume or cap a tenant, or remove its cap."""
    form = await ctx.form()
    # The name is not in the path, because it can contain slashes, or consist of dots.
    tenant = check_tenant(form.get("tenant", [""])[0])
    return await apply_form(ctx, form, f"tenant={tenant}", "/tenants")
