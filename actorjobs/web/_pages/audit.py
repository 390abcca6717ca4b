"""The Audit log page."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from actorjobs.web._auth.permissions import require
from actorjobs.web._http import parse_int
from actorjobs.web._request import RequestContext

PAGE_SIZE: Final = 200


async def list_audit_entries(ctx: RequestContext) -> Response:
    """Render a page of the audit log, newest first."""
    require(ctx.user, "audit")
    before = ctx.query("before")
    entries = await ctx.runtime.audit.list(limit=PAGE_SIZE, cursor=parse_int(before) if before else None)
    next_cursor = entries[-1].id if len(entries) == PAGE_SIZE else None
    return await ctx.render.page("audit.html", entries=entries, next_cursor=next_cursor)
