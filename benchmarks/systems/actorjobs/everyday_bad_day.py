"""Failing jobs and large workflows in actorjobs, which the other workloads must not import."""

from __future__ import annotations

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

import actorjobs as aj
from benchmarks.everyday import application
from benchmarks.everyday.application import PAYLOAD, SETTINGS
from benchmarks.everyday.protocol import STORM_ATTEMPTS

CHILD_INTERVAL = 0.05

trace.set_tracer_provider(TracerProvider())


@aj.job("flaky", retry=aj.Retry(STORM_ATTEMPTS, aj.Fixed(0.1)))
async def flaky(ctx: aj.JobContext, number: int) -> None:
    if ctx.attempt < STORM_ATTEMPTS:
        raise ConnectionError("The dependency is down.")
    application.perform(number, PAYLOAD)


@aj.job("child")
async def child(number: int) -> None:
    application.perform(number, PAYLOAD)


@aj.job("parent")
async def parent(ctx: aj.DurableContext, number: int) -> None:
    """Wait for children that finish one by one, and whose numbers follow this run's."""
    children = [
        await ctx.dispatch(f"child {index}", child.options(delay=index * CHILD_INTERVAL), number + index)
        for index in range(1, SETTINGS.fan_out + 1)
    ]
    await ctx.gather(*(ctx.wait_for(handle) for handle in children))
    application.perform(number, PAYLOAD)


runtime = aj.Runtime(store=SETTINGS.store, jobs=[flaky, child, parent], queues={"default": SETTINGS.concurrency})


async def burst() -> None:
    async def dispatch(number: int | None) -> None:
        assert number is not None
        await (parent if SETTINGS.fan_out else flaky).dispatch(number)

    async with runtime.client():
        await application.serve_async(dispatch, in_flight=application.IN_FLIGHT)
