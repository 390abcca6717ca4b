"""An application whose default pool always prefetches deeply, and whose runs have one attempt."""

from __future__ import annotations

import asyncio
import os

import actorjobs as aj


@aj.job("prefetch:once", retry=aj.Retry(attempts=1))
async def once(ctx: aj.JobContext) -> int:
    """Hang in a worker that the test is going to kill, and otherwise return the number of failures."""
    if "PREFETCH_HANGS" in os.environ:
        await asyncio.Event().wait()
    return ctx.failures


runtime = aj.Runtime(jobs=[once])

if "PREFETCH_HANGS" in os.environ:
    from actorjobs._engine import crew, fetcher

    fetcher.INITIAL_AVERAGE_SECONDS = 0.0
    crew.PREFETCH_SECONDS = 3600.0
