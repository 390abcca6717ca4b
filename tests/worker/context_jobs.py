"""Jobs and middleware that pass a shard along in a context variable. Child processes import them."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any

from pydantic import BaseModel

import actorjobs as aj
from actorjobs._isolation.child_guard import is_child

ONCE = aj.Retry(attempts=1)

shard: ContextVar[str] = ContextVar("shard", default="default")


@asynccontextmanager
async def select_shard() -> AsyncGenerator[None]:
    token = shard.set("eu")
    yield
    shard.reset(token)


def take_shard() -> str:
    """Return the shard, and change it so that a leak into another run shows."""
    value = shard.get()
    shard.set("leaked")
    return value


@aj.job("shard:async", retry=ONCE)
async def read() -> str:
    return take_shard()


@aj.job("shard:def", retry=ONCE)
def read_in_thread() -> str:
    return take_shard()


class Empty(BaseModel): ...


class Read(aj.Job[Empty, str]):
    name = "shard:class"
    retry = ONCE

    async def perform(self, payload: Empty, ctx: aj.JobContext[Any]) -> str:
        return take_shard()


@aj.job("shard:step", retry=ONCE)
async def read_in_step(ctx: aj.DurableContext) -> str:
    return await ctx.step("read", take_shard)


@aj.job("shard:chunk", retry=ONCE, chunk=aj.Chunk(2, wait=0))
async def read_in_chunk(payloads: list[Empty]) -> list[str]:
    return [take_shard()] * len(payloads)


@aj.job("shard:isolated", retry=ONCE, isolation="process")
def read_in_child() -> str:
    return take_shard()


async def restore_shard(ctx: aj.JobContext, call_next: Any) -> Any:
    shard.set(ctx.meta["shard"])
    return await call_next()


async def store_shard(envelope: aj.Envelope, call_next: Any) -> Any:
    """Record the shard and every call of this function, without replacing the envelope."""
    envelope.meta["shard"] = shard.get()
    envelope.meta["calls"] = [*envelope.meta.get("calls", []), "child" if is_child() else "worker"]
    return await call_next(envelope)


async def sabotage(envelope: aj.Envelope, call_next: Any) -> Any:
    """Break an envelope in the way that its `meta` requests."""
    if envelope.meta.get("reject"):
        raise PermissionError
    return await call_next(envelope.model_copy(update=envelope.meta))


@aj.job("shard:dispatch", retry=ONCE, isolation="process")
async def dispatch(ctx: aj.JobContext) -> None:
    assert ctx.batch is not None
    await read.dispatch()
    await app_runtime.dispatch(read)
    await app_runtime.dispatch_many([read.envelope(), read.envelope()])
    await app_runtime.dispatch_many([])
    await ctx.batch.dispatch(read)
    await ctx.batch.dispatch_many([read.envelope(), read.envelope()])


@aj.job("shard:dispatch-sync", retry=ONCE, isolation="process")
def dispatch_sync(ctx: aj.JobContext) -> None:
    assert ctx.batch is not None
    read.dispatch_sync()
    ctx.batch.dispatch_sync(read)


@aj.job("shard:dispatch-durably", retry=ONCE, isolation="process")
async def dispatch_durably(ctx: aj.DurableContext) -> None:
    async def dispatch_in_step() -> None:
        await read.dispatch()

    await ctx.dispatch("first", read)
    await ctx.step("dispatch", dispatch_in_step)


@aj.job("shard:try", retry=ONCE, isolation="process")
async def try_to_dispatch(meta: dict[str, Any]) -> list[str]:
    """Return the errors of a single dispatch and of a bulk dispatch."""
    errors: list[str] = []
    broken = read.options(meta=meta).envelope()
    for envelopes in ([broken], [read.envelope(), broken]):
        try:
            await app_runtime.dispatch_many(envelopes)
        except Exception as error:
            errors.append(type(error).__name__)
    return errors


app_runtime = aj.Runtime(jobs=[dispatch, read])

_timeouts: list[asyncio.Timeout] = []


async def limit_time(ctx: aj.JobContext, call_next: Any) -> Any:
    """Apply a timeout that `hang` triggers."""
    async with asyncio.timeout(None) as timeout:
        _timeouts[:] = [timeout]
        return await call_next()


@aj.job("shard:hang", retry=ONCE, isolation="process")
def hang(ctx: aj.JobContext, seconds: int) -> int:
    async def expire() -> None:
        _timeouts[0].reschedule(0)

    if seconds:
        ctx._on_loop(expire)
        time.sleep(seconds)
    return os.getpid()
