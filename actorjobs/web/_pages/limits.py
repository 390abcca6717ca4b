"""The page about limits."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._store.records import LimitUse
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import first, whole
from actorjobs.web._request import Visit


async def limits(visit: Visit) -> Response:
    """`/limits`"""
    found = await visit.site.shared.fresh("limits", visit.runtime.limits.list)
    return await visit.render.page("limits.html", limits=found)


async def change_limit(
    visit: Visit, key: str, *, concurrency: int | None, rate: int | None, per: float | None, reason: str | None
) -> LimitUse:
    """Set the limit of a key. Without a number, what the application declares holds again."""
    require(visit.user, "queues")
    limits = visit.runtime.limits
    if concurrency is rate is per is None:
        return await limits.clear(key)
    return await limits.set(key, concurrency=concurrency, rate=rate, per=per or 1.0, reason=reason)


async def changed(visit: Visit) -> Response:
    """`POST /limits/set`: what is left empty has no setting."""
    form = await visit.form()
    concurrency, rate, per = (
        None if (given := first(form, name)) is None else whole(given) for name in ("concurrency", "rate", "per")
    )
    await change_limit(
        visit,
        first(form, "key") or "",
        concurrency=concurrency,
        rate=rate,
        per=per,
        reason=first(form, "reason"),
    )
    return visit.render.to("/limits")
