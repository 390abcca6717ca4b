"""The Audit log page."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from starlette.responses import Response

from actorjobs._store.reports import AuditEntry
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import parse_int
from actorjobs.web._request import RequestContext

PAGE_SIZE: Final = 200
FILTERS: Final = ("principal", "action", "target")
_UUID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_LINKED_PART = re.compile(
    rf"(?<=batch[ :])(?P<batches>{_UUID})|(?P<runs>{_UUID})|^(?P<kind>queue|schedule|limit|tenant) [^\s,]+"
)


async def load_audit_entries(ctx: RequestContext) -> tuple[Sequence[AuditEntry], str | None]:
    """Return a page of the entries that match the request's filters, and the next cursor."""
    require(ctx.user, "audit")
    filters = _read_filters(ctx)
    cursor = ctx.query("cursor")
    entries = await ctx.runtime.audit.list(
        principal=filters["principal"],
        action=filters["action"],
        target=filters["target"],
        limit=PAGE_SIZE + 1,
        cursor=parse_int(cursor) if cursor else None,
    )
    page = entries[:PAGE_SIZE]
    return page, str(page[-1].id) if len(entries) > PAGE_SIZE else None


def _read_filters(ctx: RequestContext) -> dict[str, str | None]:
    return {name: ctx.query(name).strip() or None for name in FILTERS}


async def list_audit_entries(ctx: RequestContext) -> Response:
    """Render a page of the audit log, newest first."""
    entries, next_cursor = await load_audit_entries(ctx)
    return await ctx.render.page(
        "audit.html",
        entries=entries,
        split_target=_split_target,
        filters=_read_filters(ctx),
        cursor=ctx.query("cursor"),
        next_cursor=next_cursor,
    )


def _split_target(target: str) -> Iterator[tuple[str, str | None]]:
    """Yield the parts of a target, each with the path of the page that it names, if any."""
    position = 0
    for match in _LINKED_PART.finditer(target):
        yield target[position : match.start()], None
        yield match[0], f"/{match['kind']}s" if match["kind"] else f"/{match.lastgroup}/{match[0]}"
        position = match.end()
    yield target[position:], None
