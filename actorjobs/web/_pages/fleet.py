"""The pages about queues, workers, jobs and schedules, and the log."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import MOST_RUNNING, workers_in
from actorjobs._model.run import Run, RunState
from actorjobs._runtime.audited_dispatch import dispatch_on_record
from actorjobs._store.records import Counted
from actorjobs._store.schema.tables import STEPS
from actorjobs._store.search.statistics import quantile
from actorjobs.errors import InvalidOption, PayloadInvalid, UnknownSchedule
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import first, whole
from actorjobs.web._pages.forms import fields_of, payload_in, schema_of, typed
from actorjobs.web._pages.overview import queue_rows
from actorjobs.web._request import Visit

MOST_ACTS: Final = 200


async def queues(visit: Visit) -> Response:
    """`/queues`"""
    return await visit.render.page("queues.html", queues=await queue_rows(visit))


def need_queue(visit: Visit) -> str:
    """The queue that the address names. `PolicyDenied` unless the user may change it."""
    require(visit.user, "queues")
    name: str = visit.request.path_params["name"]
    if not visit.user.scope.has_queue(name):
        raise visit.user.scope.refusal()
    return name


async def queue_changed(visit: Visit) -> Response:
    """`POST /queues/{name}/{verb}`"""
    name, verb, form = need_queue(visit), visit.request.path_params["verb"], await visit.form()
    reason, queues = first(form, "reason"), visit.runtime.queues
    if verb == "pause":
        await queues.pause(name, reason=reason)
    elif verb == "resume":
        await queues.resume(name)
    elif verb == "scale":
        wanted = first(form, "concurrency")
        await queues.scale(name, None if wanted is None else whole(wanted))
    else:
        raise InvalidOption(f"a queue cannot {verb!r}: pause, resume or scale it")
    return visit.render.back(form, "/queues")


async def workers(visit: Visit) -> Response:
    """`/workers`"""
    running: dict[str | None, list[Run]] = {}
    for run in await visit.runtime.runs.list(state=RunState.RUNNING, limit=MOST_RUNNING):
        running.setdefault(run.claimed_by, []).append(run)
    known = await workers_in(visit.runtime.store, await visit.data.now())
    found = sorted(known, key=lambda one: (one.is_dead, one.host, one.id))
    return await visit.render.page("workers.html", workers=found, running=running)


async def jobs(visit: Visit) -> Response:
    """`/jobs`"""
    store = visit.runtime.store
    counted = await visit.data.last_day()
    served = {job for worker in await store.workers.list() if worker.serves for job in worker.serves.jobs}
    by_job = defaultdict[str, list[Counted]](list)
    for one in counted:
        by_job[one.job].append(one)
    names = sorted({*visit.runtime.job_names, *served, *(one.job for one in counted)})
    rows = [{"name": name, "definition": visit.runtime.find(name), **_figures(by_job[name])} for name in names]
    return await visit.render.page("jobs.html", jobs=rows, served=served)


def _figures(mine: Sequence[Counted]) -> dict[str, Any]:
    """What the last day says of a job, by its counts."""
    within = [sum(numbers) for numbers in zip(*(one.within for one in mine), strict=True)]
    succeeded, failed = sum(one.succeeded for one in mine), sum(one.failed for one in mine)
    return {
        "succeeded": succeeded,
        "failed": failed,
        "rate": success(succeeded, failed),
        "half": quantile(within, 0.5),
        "most": quantile(within, 0.95),
        "longest_step": STEPS[-1],
    }


def success(succeeded: int, failed: int) -> float | None:
    """The share of attempts that have succeeded, as it is shown with a tenth of a percent: all is said of all only."""
    if not succeeded + failed:
        return None
    return min(succeeded / (succeeded + failed), 0.999) if failed else 1.0


async def job(visit: Visit) -> Response:
    """`/jobs/{name}`: what it is, and a form to dispatch a run."""
    definition = visit.runtime.definition(visit.request.path_params["name"])
    form, problem = await visit.form() if visit.request.method == "POST" else None, None
    if form is not None:
        require(visit.user, "dispatch")
        try:
            payload = typed(definition, payload_in(form))
            [run] = await dispatch_on_record(visit.runtime, [visit.runtime.envelope(definition.name, payload)])
            return visit.render.to(f"/runs/{run.id}")
        except PayloadInvalid as invalid:
            problem = str(invalid)
    return await visit.render.page(
        "job.html",
        status=422 if problem else 200,
        job=definition,
        schema=schema_of(definition),
        fields=fields_of(definition, None, form),
        problem=problem,
    )


async def schedules(visit: Visit) -> Response:
    """`/schedules`"""
    return await visit.render.page("schedules.html", schedules=await visit.data.schedules())


async def schedule_changed(visit: Visit) -> Response:
    """`POST /schedules/{name}/{verb}`"""
    require(visit.user, "queues")
    name, verb, form = visit.request.path_params["name"], visit.request.path_params["verb"], await visit.form()
    reason, schedules = first(form, "reason"), visit.runtime.schedules
    if not any(one.name == name and visit.user.scope.has(one) for one in await schedules.list()):
        raise UnknownSchedule(f"there is no schedule {name[:128]!r}")
    if verb == "pause":
        await schedules.pause(name, reason=reason)
    elif verb == "resume":
        await schedules.resume(name)
    elif verb == "run":
        run = await schedules.run_now(name)
        return visit.render.to(f"/runs/{run.id}")
    else:
        raise InvalidOption(f"a schedule cannot {verb!r}: pause, resume or run it")
    return visit.render.back(form, "/schedules")


async def acts(visit: Visit) -> Response:
    """`/acts`: who did what."""
    require(visit.user, "audit")
    before = visit.query("before")
    found = await visit.runtime.audit.list(limit=MOST_ACTS, cursor=whole(before) if before else None)
    more = found[-1].id if len(found) == MOST_ACTS else None
    return await visit.render.page("acts.html", acts=found, more=more)
