"""The Schedules page."""

from __future__ import annotations

from starlette.responses import Response

from actorjobs.errors import InvalidOption, UnknownSchedule
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import form_value
from actorjobs.web._request import RequestContext


async def list_schedules(ctx: RequestContext) -> Response:
    """Render the schedules in the user's scope."""
    return await ctx.render.page("schedules.html", schedules=await ctx.data.schedules())


async def require_schedule(ctx: RequestContext) -> str:
    """Check that the user may change the schedule in the path, and return its name.

    Raises:
        PolicyDenied: The user lacks the `queues` permission.
        UnknownSchedule: The schedule does not exist or is outside the user's scope.
    """
    require(ctx.user, "queues")
    name: str = ctx.request.path_params["name"]
    schedules = await ctx.runtime.schedules.list()
    if not any(schedule.name == name and ctx.scope.contains(schedule) for schedule in schedules):
        raise UnknownSchedule(f"Schedule {name[:128]!r} does not exist.")
    return name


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
