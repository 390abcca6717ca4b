"""The pages about queues, workers, jobs and schedules, and the log."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import MOST_RUNNING, load_workers
from actorjobs._model.run import Run, RunState
from actorjobs._runtime.audited_dispatch import dispatch_with_audit
from actorjobs._store.records import AttemptStats
from actorjobs._store.schema.tables import DURATION_BUCKETS
from actorjobs._store.search.statistics import quantile
from actorjobs.errors import InvalidOption, PayloadInvalid, UnknownSchedule
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import first, parse_int
from actorjobs.web._pages.forms import build_fields, parse_payload, payload_schema, typed
from actorjobs.web._pages.overview import queue_rows
from actorjobs.web._request import RequestContext

MOST_ACTS: Final = 200


async def queues(ctx: RequestContext) -> Response:
    """`/queues`"""
    return await ctx.render.page("queues.html", queues=await queue_rows(ctx))


def require_queue(ctx: RequestContext) -> str:
    """The queue that the address names. `PolicyDenied` unless the user may change it."""
    require(ctx.user, "queues")
    name: str = ctx.request.path_params["name"]
    if not ctx.user.scope.has_queue(name):
        raise ctx.user.scope.denied_error()
    return name


async def queue_changed(ctx: RequestContext) -> Response:
    """`POST /queues/{name}/{verb}`"""
    name, verb, form = require_queue(ctx), ctx.request.path_params["verb"], await ctx.form()
    reason, queues = first(form, "reason"), ctx.runtime.queues
    if verb == "pause":
        await queues.pause(name, reason=reason)
    elif verb == "resume":
        await queues.resume(name)
    elif verb == "scale":
        wanted = first(form, "concurrency")
        await queues.scale(name, None if wanted is None else parse_int(wanted))
    else:
        raise InvalidOption(f"a queue cannot {verb!r}: pause, resume or scale it")
    return ctx.render.back(form, "/queues")


async def workers(ctx: RequestContext) -> Response:
    """`/workers`"""
    running: dict[str | None, list[Run]] = {}
    for run in await ctx.runtime.runs.list(state=RunState.RUNNING, limit=MOST_RUNNING):
        running.setdefault(run.claimed_by, []).append(run)
    known = await load_workers(ctx.runtime.store, await ctx.data.now())
    found = sorted(known, key=lambda one: (one.is_dead, one.host, one.id))
    return await ctx.render.page("workers.html", workers=found, running=running)


async def jobs(ctx: RequestContext) -> Response:
    """`/jobs`"""
    store = ctx.runtime.store
    counted = await ctx.data.last_day()
    served = {job for worker in await store.workers.list() if worker.metadata for job in worker.metadata.jobs}
    by_job = defaultdict[str, list[AttemptStats]](list)
    for one in counted:
        by_job[one.job].append(one)
    names = sorted({*ctx.runtime.job_names, *served, *(one.job for one in counted)})
    rows = [{"name": name, "definition": ctx.runtime.find(name), **_figures(by_job[name])} for name in names]
    return await ctx.render.page("jobs.html", jobs=rows, served=served)


def _figures(mine: Sequence[AttemptStats]) -> dict[str, Any]:
    """What the last day says of a job, by its counts."""
    within = [sum(numbers) for numbers in zip(*(one.within for one in mine), strict=True)]
    succeeded, failed = sum(one.succeeded for one in mine), sum(one.failed for one in mine)
    return {
        "succeeded": succeeded,
        "failed": failed,
        "rate": success(succeeded, failed),
        "half": quantile(within, 0.5),
        "most": quantile(within, 0.95),
        "longest_step": DURATION_BUCKETS[-1],
    }


def success(succeeded: int, failed: int) -> float | None:
    """The share of attempts that have succeeded, as it is shown with a tenth of a percent: all is said of all only."""
    if not succeeded + failed:
        return None
    return min(succeeded / (succeeded + failed), 0.999) if failed else 1.0


async def job(ctx: RequestContext) -> Response:
    """`/jobs/{name}`: what it is, and a form to dispatch a run."""
    definition = ctx.runtime.definition(ctx.request.path_params["name"])
    form, problem = await ctx.form() if ctx.request.method == "POST" else None, None
    if form is not None:
        require(ctx.user, "dispatch")
        try:
            payload = typed(definition, parse_payload(form))
            [run] = await dispatch_with_audit(ctx.runtime, [ctx.runtime.envelope(definition.name, payload)])
            return ctx.render.to(f"/runs/{run.id}")
        except PayloadInvalid as invalid:
            problem = str(invalid)
    return await ctx.render.page(
        "job.html",
        status=422 if problem else 200,
        job=definition,
        schema=payload_schema(definition),
        fields=build_fields(definition, None, form),
        last_error=problem,
    )


async def schedules(ctx: RequestContext) -> Response:
    """`/schedules`"""
    return await ctx.render.page("schedules.html", schedules=await ctx.data.schedules())


async def schedule_changed(ctx: RequestContext) -> Response:
    """`POST /schedules/{name}/{verb}`"""
    require(ctx.user, "queues")
    name, verb, form = ctx.request.path_params["name"], ctx.request.path_params["verb"], await ctx.form()
    reason, schedules = first(form, "reason"), ctx.runtime.schedules
    if not any(one.name == name and ctx.user.scope.contains(one) for one in await schedules.list()):
        raise UnknownSchedule(f"there is no schedule {name[:128]!r}")
    if verb == "pause":
        await schedules.pause(name, reason=reason)
    elif verb == "resume":
        await schedules.resume(name)
    elif verb == "run":
        run = await schedules.run_now(name)
        return ctx.render.to(f"/runs/{run.id}")
    else:
        raise InvalidOption(f"a schedule cannot {verb!r}: pause, resume or run it")
    return ctx.render.back(form, "/schedules")


async def acts(ctx: RequestContext) -> Response:
    """`/audit`: who did what."""
    require(ctx.user, "audit")
    before = ctx.query("before")
    found = await ctx.runtime.audit.list(limit=MOST_ACTS, cursor=parse_int(before) if before else None)
    more = found[-1].id if len(found) == MOST_ACTS else None
    return await ctx.render.page("audit.html", acts=found, more=more)
