"""Run bulk operations in the background and record their progress."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeAlias

from actorjobs._admin.bulk import BulkResult
from actorjobs._runtime.runtime import Runtime, get_store
from actorjobs._support.text import plural
from actorjobs._tasks import guard_cancellation, start_task
from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.scope import Scope

PROGRESS_INTERVAL: Final = 1.0

Work: TypeAlias = Callable[[Callable[[int, int], object]], Awaitable[BulkResult]]
"""A function that changes runs and reports `(processed, total)` to a callback."""


class Operations:
    """The bulk operations that are running in this process.

    Every operation is recorded in the store, so any process can show or stop it.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, action: str, target: str, scope: Scope, work: Work) -> int:
        """Start an operation and return its ID in `store.operations`."""
        operation_id = await get_store(self._runtime).operations.begin(action, target, scope=repr(scope))
        task = start_task(self._run(operation_id, work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return operation_id

    async def _run(self, operation_id: int, work: Work) -> None:
        operations = get_store(self._runtime).operations
        processed = 0
        total = 0
        stopped_by = None

        def on_progress(new_processed: int, new_total: int) -> None:
            nonlocal processed, total
            processed = new_processed
            total = new_total

        async def perform() -> BulkResult:
            return await guard_cancellation(work(on_progress))

        task = start_task(perform())
        try:
            while not (await asyncio.wait({task}, timeout=PROGRESS_INTERVAL))[0]:
                with suppress(ActorJobsError):  # The store may be available again for the next report.
                    stopped_by = await operations.report_progress(operation_id, processed, total)
                if stopped_by is not None and not task.cancelling():
                    task.cancel()
        finally:
            # Nothing is recorded on shutdown. Readers detect that the progress reports have stopped.
            task.cancel()
        result = BulkResult(matched=processed, done=processed)
        message = None
        if task.cancelled():
            message = f"stopped by {stopped_by} after {processed:,} of {plural(total, 'run', '{:,}'.format)}"
        elif (error := task.exception()) is not None:
            message = f"{type(error).__name__}: {error}"
        else:
            result = task.result()
            total = result.matched
        counts = {"runs": result.done, "processed": result.matched, "total": total, "skipped": result.skipped}
        with suppress(ActorJobsError):  # The runtime may be closed by now.
            await operations.finish(operation_id, **counts, failed=result.failed, error=message)
