"""The application of the worker processes that the fault tests kill."""

from __future__ import annotations

import asyncio

import actorjobs as aj


@aj.job("external:count", queue="work", retry=aj.Retry(10, aj.Fixed(0.1)))
async def count(ctx: aj.JobContext, number: int) -> int:
    if number == 0 and ctx.attempt == 1:  # Ensure that the first kill interrupts a run.
        await asyncio.Event().wait()
    await asyncio.sleep(0.06)  # A longer run keeps the prefetch count at one message per slot.
    return number


runtime = aj.Runtime(jobs=[count], queues={"work": 20}, grace=1)
