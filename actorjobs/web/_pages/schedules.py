"""The Schedules page."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from starlette.responses import Response

from actorjobs._admin.diagnostics.worker_states import filter_active
from actorjobs._model.timing import ScheduleState
from actorjobs.errors import InvalidOption, PolicyDenied, UnknownSchedule
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import form_value, parse_int
from actorjobs.web._request import RequestContext

PAGE_SIZE: Final = 100


async def list_schedules(ctx: RequestContext) -> Response:
    """Render a page of the schedules in the user's scope."""
    offset = parse_int(ctx.query("offset", "0"))
    end = offset + PAGE_SIZE
    schedules = await ctx.data.schedules()
    # The store still counts a killed worker, until another worker declares it dead.
    workers = filter_active(await ctx.data.workers(), await ctx.data.now())
    return await ctx.render.page(
        "schedules.html",
        schedules=schedules[offset:end],
        total=len(schedules),
        paused=sum(schedule.state is ScheduleState.PAUSED for schedule in schedules),
        served={name for worker in workers if worker.metadata for name in worker.metadata.schedules},
        offset=offset,
        next_offset=end if end < len(schedules) else None,
    )


async def require_schedule(ctx: RequestContext) -> str:
    """Check that the user may change the schedule in the path, and return its name.

    Raises:
        PolicyDenied: The user lacks the `queues` permission.
        UnknownSchedule: The schedule does not exist or is outside the user's scope.
    """
    require(ctx.user, "queues")
    name: str = ctx.request.path_params["name"]
    with suppress(UnknownSchedule, PolicyDenied):
        if ctx.scope.contains(await ctx.runtime.schedules.get(name)):
            return name
    raise UnknownSchedule(f"Schedule {name[:128]!r} does not exist.")


async def update_schedule(ctx: RequestContext) -> Response:
    """Pause or resume a schedule, or run it immediately."""
    name = await require_schedule(ctx)
    action = ctx.request.path_params["action"]
    form = await ctx.form()
    schedules = ctx.runtime.schedules
    if action == "pause":
        await schedules.pause(name, reason=form_value(form, "reason"))
    elif action == "resume":
        await schedules.resume(name)
    elif action == "run":
        run = await schedules.run_now(name)
        return ctx.render.redirect(f"/runs/{run.id}")
    else:
        raise InvalidOption(f"Unknown schedule action {action!r}. Expected 'pause', 'resume' or 'run'.")
    return ctx.render.redirect_back(form, "/schedules")
