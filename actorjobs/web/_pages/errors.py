"""The Errors page and the page of a single error group."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Final

from starlette.responses import Response

from actorjobs._store.admin.error_groups import HALF_AN_HOUR, ErrorGroupPage
from actorjobs._store.search.statistics import bucket_starts
from actorjobs.errors import RunNotFound
from actorjobs.web._http import parse_int
from actorjobs.web._pages.run_table import build_rows
from actorjobs.web._render import charts
from actorjobs.web._render.formatting import plural
from actorjobs.web._request import RequestContext
from actorjobs.web._search import format_term

BUCKETS: Final = 48
"""The number of half-hour buckets in a chart."""
NEW_GROUP_AGE: Final = timedelta(hours=1)
MAX_RUNS: Final = 20
_GROUP_ID = re.compile("[0-9a-f]{16}")


async def load_error_groups(ctx: RequestContext, offset: int = 0) -> ErrorGroupPage:
    """Return a page of the error groups in the user's scope, with redacted messages."""
    page = await ctx.data.errors(offset)
    redacted = {run.id: run for run in await ctx.redactor.redact(await ctx.data.examples(page.groups))}
    groups = [
        replace(group, error=run.errors[-1])
        for group in page.groups
        if (run := redacted.get(group.example)) is not None and run.errors
    ]
    return replace(page, groups=groups)


async def list_error_groups(ctx: RequestContext) -> Response:
    """Render a page of error groups with charts of the last 24 hours."""
    offset = parse_int(ctx.query("offset", "0"))
    page = await load_error_groups(ctx, offset)
    groups = page.groups
    now = await ctx.data.now()
    scope = ctx.scope
    recent = await ctx.data.cache.recent(
        f"error counts {scope}",
        partial(ctx.runtime.errors._recent_counts, **scope.restrict()),  # pyright: ignore[reportPrivateUsage]
    )
    times = bucket_starts(now, HALF_AN_HOUR, BUCKETS)
    counts = {group.id: [recent.get(group.id, {}).get(at, 0) for at in times] for group in groups}
    totals = [sum(bucket) for bucket in zip(*counts.values(), strict=True)] or [0] * BUCKETS
    ticks = [
        (100 * index / BUCKETS, ctx.render.clock(times[index], short=True)) for index in range(0, BUCKETS, BUCKETS // 6)
    ]
    return await ctx.render.page(
        "errors.html",
        page=page,
        offset=offset,
        ungrouped=max(await ctx.data.count_dead_letters() - sum(group.dead_lettered for group in groups), 0),
        new_ids={group.id for group in groups if now - group.first_at < NEW_GROUP_AGE},
        sparklines={group_id: _draw_chart(series) for group_id, series in counts.items()},
        chart=_draw_chart(totals),
        axis=charts.axis(ticks),
    )


def _draw_chart(counts: Sequence[int]) -> object:
    return charts.sparkline([0] * len(counts), counts, f"Last 24 hours: {plural(sum(counts), 'run')}", height=36)


async def show_error_group(ctx: RequestContext) -> Response:
    """Render an error group with its latest error and its newest runs."""
    criteria = ctx.scope.restrict()
    group_id = ctx.request.path_params["id"]
    try:
        group = await ctx.runtime.errors.get(group_id, **criteria)
    except RunNotFound:
        if not _GROUP_ID.fullmatch(group_id):
            raise
        # A group exists only while it has failing runs. The page stays live, because they may fail again.
        return await ctx.render.page("empty_error_group.html", group_id=group_id)
    example = await ctx.data.run(group.example)
    redacted = await ctx.redactor.redact_one(example)
    return await ctx.render.page(
        "error_group.html",
        group=group,
        error=redacted.errors[-1] if redacted.errors else group.error,
        rows=await build_rows(ctx, await ctx.runtime.runs.list(**criteria, error=group.id, limit=MAX_RUNS)),
        search=format_term("error", group.id),
    )
