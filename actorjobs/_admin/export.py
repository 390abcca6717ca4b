"""Exports runs with everything that is on record about them: `runtime.runs.export`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from actorjobs._admin.audit import Audit, describe_criteria
from actorjobs._engine.services import Services
from actorjobs._model.run import Run, RunFilter
from actorjobs._store import Store

BATCH_SIZE = 200
TOGETHER = 10


async def export_runs(core: Services, audit: Audit, where: RunFilter) -> AsyncIterator[dict[str, Any]]:
    """Each run with its attempts, steps and history, the oldest first. `PolicyDenied` unless they may be listed."""
    store, guard = core.store, core.guard
    await guard.runs(tenant=where.tenant, job=where.job, queue=where.queue)
    await audit.record_start("export", describe_criteria(where), tenant=where.tenant)  # nothing is masked here
    cursor = None
    while True:
        page = await store.runs.list(where, limit=BATCH_SIZE, cursor=cursor, oldest_first=True)
        shown = [run for run in page if await guard.may_read(run)]
        for start in range(0, len(shown), TOGETHER):
            for one in await asyncio.gather(*(with_details(store, run) for run in shown[start : start + TOGETHER])):
                yield one
        cursor = page.cursor
        if cursor is None:
            return


async def with_details(store: Store, run: Run) -> dict[str, Any]:
    attempts, history, [steps] = await asyncio.gather(
        store.runs.attempts(run.id), store.runs.history(run.id), store.steps.list_for_runs([run.id])
    )
    return {"run": run, "attempts": list(attempts), "steps": list(steps.values()), "history": list(history)}
