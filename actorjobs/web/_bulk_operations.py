"""Changes of many runs, which go on in the background while pages show their progress."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeAlias

from actorjobs._runtime import BulkResult, Runtime
from actorjobs._tasks import start_task, uncanceled
from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.scope import Scope

TELL_SECONDS: Final = 1.0

Work: TypeAlias = Callable[[Callable[[int, int], object]], Awaitable[BulkResult]]
"""Changes the runs, and calls the function it is given with how many so far, and of how many."""


class Operations:
    """Those that this process works on. The store has the record of them all, so that every process can show and stop
    them."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._tasks = set[asyncio.Task[None]]()

    async def start(self, act: str, target: str, scope: Scope, work: Work) -> int:
        """Begin. Returns its id for `store.operations`."""
        operation_id = await self._runtime.store.operations.begin(act, target, scope=repr(scope))
        task = start_task(self._run(operation_id, work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return operation_id

    async def _run(self, operation_id: int, work: Work) -> None:
        record, processed, total, stopped_by = self._runtime.store.operations, 0, 0, None

        def progress(done: int, of: int) -> None:
            nonlocal processed, total
            processed, total = done, of

        async def perform() -> BulkResult:
            return await uncanceled(work(progress))

        working = start_task(perform())
        try:
            while not (await asyncio.wait({working}, timeout=TELL_SECONDS))[0]:
                with suppress(ActorJobsError):  # the store may answer the next time
                    stopped_by = await record.report_progress(operation_id, processed, total)
                if stopped_by is not None and not working.cancelling():
                    working.cancel()
        finally:  # if this process ends, the record shows it by its silence
            working.cancel()
        result, problem = BulkResult(matched=processed, done=processed), None
        if working.cancelled():
            problem = f"stopped by {stopped_by} after {processed:,} of {total:,} runs"
        elif (error := working.exception()) is not None:
            problem = f"{type(error).__name__}: {error}"
        else:
            result = working.result()
            total = result.matched
        told = {"runs": result.done, "processed": result.matched, "total": total, "skipped": result.skipped}
        with suppress(ActorJobsError):  # the runtime may be closed by now
            await record.finish(operation_id, **told, failed=result.failed, error=problem)
