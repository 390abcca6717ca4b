"""Export runs with their attempts, steps, history, logs and streams for `runtime.runs.export`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from actorjobs._admin.audit import AuditWriter, describe_criteria
from actorjobs._admin.filters import authorize_listing
from actorjobs._engine.services import Services
from actorjobs._model.run import Run, RunFilter, only_name
from actorjobs._store.store import Store
from actorjobs._support.sequences import batched

BATCH_SIZE = 200
MAX_CONCURRENT_LOADS = 10


async def export_runs(services: Services, audit: AuditWriter, where: RunFilter) -> AsyncIterator[dict[str, Any]]:
    """Yield each matching run with its details, oldest first.

    Raises:
        PolicyDenied: The policy does not allow listing these runs.
    """
    store = services.store
    guard = services.guard
    where = await authorize_listing(guard, where)
    # Exports are audited because they are not redacted.
    await audit.record_start("export", describe_criteria(where), tenant=only_name(where.tenant))
    async for page in store.runs.pages(where, BATCH_SIZE):
        readable = [run for run in page if await guard.may_read(run)]
        for group in batched(readable, MAX_CONCURRENT_LOADS):
            for record in await asyncio.gather(*(load_run_details(store, run) for run in group)):
                yield record


async def load_run_details(store: Store, run: Run) -> dict[str, Any]:
    attempts, history, [steps], messages, logs, stream = await asyncio.gather(
        store.runs.attempts(run.id),
        store.runs.history(run.id),
        store.journal.list_for_runs([run.id]),
        store.inbox.list_for_run(run.id),
        store.runs.logs(run.id),
        store.streams.entries(run.id),
    )
    return {
        "run": run,
        "attempts": list(attempts),
        "steps": list(steps),
        "messages": list(messages),
        "history": list(history),
        "logs": list(logs),
        "stream": stream,
    }
