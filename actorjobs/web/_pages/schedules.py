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


async def update_schedule(ctx: RequestContext) -> Response:
    """Pause or resume a schedule, or run it immediately."""
    require(ctx.user, "queues")
    name = ctx.request.path_params["name"]
    action = ctx.request.path_params["action"]
    form = await ctx.form()
    schedules = ctx.runtime.schedules
    if not any(schedule.name == name and ctx.user.scope.contains(schedule) for schedule in await schedules.list()):
        raise UnknownSchedule(f"Schedule {name[:128]!r} does not exist.")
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
