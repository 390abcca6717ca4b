"""The page about limits."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._store.records import LimitUsage
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import first, parse_int
from actorjobs.web._request import RequestContext


async def limits(ctx: RequestContext) -> Response:
    """`/limits`"""
    found = await ctx.state.cache.fresh("limits", ctx.runtime.limits.list)
    return await ctx.render.page("limits.html", limits=found)


async def change_limit(
    ctx: RequestContext, key: str, *, concurrency: int | None, rate: int | None, per: float | None, reason: str | None
) -> LimitUsage:
    """Set the limit of a key. Without a number, what the application declares holds again."""
    require(ctx.user, "queues")
    limits = ctx.runtime.limits
    if concurrency is rate is per is None:
        return await limits.clear(key)
    return await limits.set(key, concurrency=concurrency, rate=rate, per=per or 1.0, reason=reason)


async def changed(ctx: RequestContext) -> Response:
    """`POST /limits/set`: what is left empty has no setting."""
    form = await ctx.form()
    concurrency, rate, per = (
        None if (given := first(form, name)) is None else parse_int(given) for name in ("concurrency", "rate", "per")
    )
    await change_limit(
        ctx,
        first(form, "key") or "",
        concurrency=concurrency,
        rate=rate,
        per=per,
        reason=first(form, "reason"),
    )
    return ctx.render.to("/limits")
