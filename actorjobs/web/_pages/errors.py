"""The pages about errors: by cause, and one cause with its runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Final

from starlette.responses import Response

from actorjobs._model.run import Run
from actorjobs._store.records import ErrorGroup
from actorjobs._store.search.error_groups import HALF_AN_HOUR
from actorjobs._store.search.statistics import bucket_starts
from actorjobs.web._pages.run_table import build_rows
from actorjobs.web._render import charts
from actorjobs.web._request import RequestContext
from actorjobs.web._search import term

HALF_HOURS: Final = 48
NEW: Final = timedelta(hours=1)
MOST_RUNS: Final = 20


async def load_error_groups(ctx: RequestContext) -> list[ErrorGroup]:
    """The errors by cause, with messages as this user may see them."""
    shared, runtime = ctx.state.cache, ctx.runtime
    groups = await ctx.data.errors()
    ask = partial(runtime.store.runs.get_each, [one.example for one in groups])
    examples = await shared.fresh(f"examples {ctx.user.scope}", ask)
    shown = {run.id: run for run in await ctx.redactor.redact(run for run in examples if isinstance(run, Run))}
    return [
        replace(group, error=run.errors[-1])
        for group in groups
        if (run := shown.get(group.example)) is not None and run.errors
    ]


async def causes(ctx: RequestContext) -> Response:
    """`/errors`"""
    groups, now = await load_error_groups(ctx), await ctx.data.now()
    scope = ctx.user.scope
    lately = await ctx.state.cache.recent(
        f"lately {scope}", partial(ctx.runtime.errors.recent_counts, **scope.restrict())
    )
    times = bucket_starts(now, HALF_AN_HOUR, HALF_HOURS)
    counts = {group.id: [lately.get(group.id, {}).get(at, 0) for at in times] for group in groups}
    whole = [sum(at) for at in zip(*counts.values(), strict=True)] or [0] * HALF_HOURS
    ticks = [
        (100 * at / HALF_HOURS, ctx.render.clock(times[at], short=True)) for at in range(0, HALF_HOURS, HALF_HOURS // 6)
    ]
    return await ctx.render.page(
        "errors.html",
        groups=groups,
        new={group.id for group in groups if now - group.first_at < NEW},
        sparks={name: _chart(numbers) for name, numbers in counts.items()},
        day=_chart(whole),
        ticks=charts.axis(ticks),
    )


def _chart(numbers: Sequence[int]) -> object:
    return charts.bars([0] * len(numbers), numbers, f"Last 24 hours: {sum(numbers)} runs", height=36)


async def cause(ctx: RequestContext) -> Response:
    """`/errors/{id}`"""
    inside = ctx.user.scope.restrict()
    group = await ctx.runtime.errors.get(ctx.request.path_params["id"], **inside)
    example = await ctx.data.run(group.example)
    [told] = await ctx.redactor.redact([example])
    return await ctx.render.page(
        "error.html",
        group=group,
        error=told.errors[-1] if told.errors else group.error,
        rows=await build_rows(ctx, await ctx.runtime.runs.list(**inside, error=group.id, limit=MOST_RUNS)),
        search=term("error", group.id),
    )
