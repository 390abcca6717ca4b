"""The Workers page."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._admin.diagnostics.worker_states import get_worker_state, summarize_workers
from actorjobs._admin.runs import MAX_PAGE_SIZE
from actorjobs._model.run import Run, RunState
from actorjobs.web._request import RequestContext


async def list_workers(ctx: RequestContext) -> Response:
    """Render the workers and the runs in their slots."""
    running = await _load_running(ctx)
    workers = await ctx.data.workers()
    now = await ctx.data.now()
    states = {worker.id: get_worker_state(worker, now) for worker in workers}
    ordered = sorted(workers, key=lambda worker: (worker.is_dead, worker.host, worker.id))
    return await ctx.render.page(
        "workers.html", workers=ordered, states=states, heading=summarize_workers(states.values()), running=running
    )


async def _load_running(ctx: RequestContext) -> dict[str | None, list[Run]]:
    """Return all running runs by worker ID."""
    running: dict[str | None, list[Run]] = {}
    cursor = None
    while True:
        page = await ctx.runtime.runs.list(state=RunState.RUNNING, limit=MAX_PAGE_SIZE, cursor=cursor)
        for run in page:
            running.setdefault(run.claimed_by, []).append(run)
        cursor = page.cursor
        if cursor is None:
            return running
