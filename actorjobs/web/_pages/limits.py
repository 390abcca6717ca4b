"""The Limits page."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._store.reports import LimitUsage
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import form_value, parse_int, parse_seconds
from actorjobs.web._request import RequestContext


async def list_limits(ctx: RequestContext) -> Response:
    """Render the limits and their usage."""
    limits = await ctx.state.cache.fresh("limits", ctx.runtime.limits.list)
    return await ctx.render.page("limits.html", limits=await ctx.redactor.redact_limits(limits))


async def set_limit(
    ctx: RequestContext, key: str, *, concurrency: int | None, rate: int | None, per: float | None, reason: str | None
) -> LimitUsage:
    """Override the limit of a key, or clear the override if no value is set."""
    require(ctx.user, "queues")
    limits = ctx.runtime.limits
    if concurrency is None and rate is None and per is None:
        return await limits.clear(key)
    return await limits.set(key, concurrency=concurrency, rate=rate, per=per, reason=reason)


async def update_limit(ctx: RequestContext) -> Response:
    """Apply the limit form. Blank fields are treated as not set."""
    form = await ctx.form()
    concurrency, rate, per = (form_value(form, name) for name in ("concurrency", "rate", "per"))
    await set_limit(
        ctx,
        form_value(form, "key") or "",
        concurrency=None if concurrency is None else parse_int(concurrency),
        rate=None if rate is None else parse_int(rate),
        per=None if per is None else parse_seconds(per),
        reason=form_value(form, "reason"),
    )
    return ctx.render.redirect("/limits")
