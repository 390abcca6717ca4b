"""The Workers page."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import MAX_RUNNING
from actorjobs._admin.diagnostics.worker_states import get_worker_state, summarize_workers
from actorjobs._model.run import Run, RunState
from actorjobs.web._request import RequestContext


async def list_workers(ctx: RequestContext) -> Response:
    """Render the workers and the runs in their slots."""
    running: dict[str | None, list[Run]] = {}
    for run in await ctx.runtime.runs.list(state=RunState.RUNNING, limit=MAX_RUNNING):
        running.setdefault(run.claimed_by, []).append(run)
    workers = await ctx.data.workers()
    now = await ctx.data.now()
    states = {worker.id: get_worker_state(worker, now) for worker in workers}
    ordered = sorted(workers, key=lambda worker: (worker.is_dead, worker.host, worker.id))
    return await ctx.render.page(
        "workers.html", workers=ordered, states=states, heading=summarize_workers(states.values()), running=running
    )
