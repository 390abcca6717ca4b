"""The Jobs page and the page of a single job."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from starlette.responses import Response

from actorjobs._admin.operators.dispatch import build_envelope_by_name
from actorjobs._jobs.options.unique import may_replace
from actorjobs._runtime.runtime import get_admin, get_definitions
from actorjobs._store.records import AttemptStats
from actorjobs._store.schema.tables import DURATION_BUCKETS
from actorjobs._store.search.statistics import quantile
from actorjobs.web._actions import redirect_with_notes
from actorjobs.web._auth.permissions import require
from actorjobs.web._pages.payload_form import PayloadForm, decode_payload
from actorjobs.web._render.redaction import strip_secret_defaults
from actorjobs.web._request import RequestContext


async def list_jobs(ctx: RequestContext) -> Response:
    """Render the jobs with their statistics for the last day."""
    workers = await get_admin(ctx.runtime).reports.workers()
    stats = await ctx.data.last_day_stats()
    worker_jobs = {job for worker in workers if worker.metadata for job in worker.metadata.jobs}
    by_job: defaultdict[str, list[AttemptStats]] = defaultdict(list)
    for bucket in stats:
        by_job[bucket.job].append(bucket)
    definitions = get_definitions(ctx.runtime)
    names = sorted({*definitions, *worker_jobs, *by_job})
    rows = [{"name": name, "definition": definitions.get(name), **_summarize(by_job[name])} for name in names]
    return await ctx.render.page("jobs.html", jobs=rows, worker_jobs=worker_jobs)


def _summarize(stats: Sequence[AttemptStats]) -> dict[str, Any]:
    """Aggregate a job's attempt counts and duration percentiles."""
    histogram = [sum(counts) for counts in zip(*(bucket.within for bucket in stats), strict=True)]
    succeeded = sum(bucket.succeeded for bucket in stats)
    failed = sum(bucket.failed for bucket in stats)
    return {
        "succeeded": succeeded,
        "failed": failed,
        "success_rate": success_rate(succeeded, failed),
        "p50": quantile(histogram, 0.5),
        "p95": quantile(histogram, 0.95),
        "max_bucket": DURATION_BUCKETS[-1],
    }


def success_rate(succeeded: int, failed: int) -> float | None:
    """Return the fraction of attempts that succeeded, or `None` if there are none.

    If any attempt failed, the result is capped at 0.999 so that it never rounds to 100%.
    """
    if not succeeded + failed:
        return None
    return min(succeeded / (succeeded + failed), 0.999) if failed else 1.0


async def show_job(ctx: RequestContext) -> Response:
    """Render a job with its dispatch form, or dispatch the submitted payload."""
    definition = get_definitions(ctx.runtime)[ctx.request.path_params["name"]]
    form = PayloadForm(definition.payload.codec, definition.hidden_fields, ctx.render.zone)
    if ctx.request.method == "POST":
        require(ctx.user, "dispatch")
        submitted = await ctx.form()
        with form.attribute_errors():
            envelope = build_envelope_by_name(definition, decode_payload(definition, form.read(submitted)))
            [run] = await get_admin(ctx.runtime).dispatcher.dispatch(ctx.runtime, [envelope])
        notes: list[str] = []
        if run.existing and may_replace(envelope):
            notes = ["No run was created, because this run has the same unique key. It now has your payload."]
        elif run.existing:
            notes = ["No run was created, because this run has the same unique key. Your payload was discarded."]
        return await redirect_with_notes(ctx, f"/runs/{run.id}", action="dispatch", target=f"run {run.id}", notes=notes)
    schema = strip_secret_defaults(definition.payload.codec.json_schema(), definition.hidden_fields)
    return await ctx.render.page("job.html", job=definition, schema=schema, form=form)
