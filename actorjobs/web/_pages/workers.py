"""The Workers page."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import MAX_RUNNING
from actorjobs._model.run import Run, RunState
from actorjobs._runtime.runtime import get_admin
from actorjobs.web._request import RequestContext


async def list_workers(ctx: RequestContext) -> Response:
    """Render the workers and the runs in their slots."""
    running: dict[str | None, list[Run]] = {}
    for run in await ctx.runtime.runs.list(state=RunState.RUNNING, limit=MAX_RUNNING):
        running.setdefault(run.claimed_by, []).append(run)
    workers = await get_admin(ctx.runtime).reports.workers()
    ordered = sorted(workers, key=lambda worker: (worker.is_dead, worker.host, worker.id))
    return await ctx.render.page("workers.html", workers=ordered, running=running)
