"""Jobs that wait for different reasons, with one queue per reason."""

from __future__ import annotations

import asyncio

import actorjobs as aj

KEYS = 5


@aj.job("soak:unique", queue="unique", unique=aj.Unique(("key",), while_="queued"))
async def unique(key: int) -> None: ...


@aj.job(
    "soak:debounced",
    queue="debounced",
    unique=aj.Unique(("key",), while_="queued", on_conflict="replace", max_wait=3),
)
async def debounced(key: int) -> None: ...


@aj.job("soak:limited", queue="limited", limits=[aj.Concurrency(1, by="key"), aj.Rate(30, per=1, key="soak-api")])
async def limited(key: int) -> None:
    await asyncio.sleep(0.02)


@aj.job("soak:part", queue="batched", retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.2)))
async def part(ctx: aj.JobContext, key: int) -> None:
    if key == 1 and ctx.failures == 0:
        raise RuntimeError("injected failure")


@aj.job("soak:callback", queue="batched")
async def callback() -> None: ...


@aj.job("soak:scheduled", queue="scheduled")
async def scheduled() -> None: ...


runtime = aj.Runtime(
    jobs=[unique, debounced, limited, part, callback, scheduled],
    schedules=[aj.Schedule(f"soak:{key}", job=scheduled, every=1, overlap="skip") for key in range(KEYS)],
    grace=5,
)
