"""Chunked jobs and actors that child processes import."""

from __future__ import annotations

import asyncio
import mmap
import os
import time
from pathlib import Path

from pydantic import BaseModel, Field

import actorjobs as aj


class Item(BaseModel):
    n: int
    action: str = ""
    region: str | None = None
    pin: str = Field("", repr=False)


class Receipt(BaseModel):
    n: int
    chunk: list[int]
    tenant: str | None
    pid: int


def process(items: list[Item], ctx: aj.JobContext) -> list[Receipt | Exception]:
    actions = {item.action for item in items}
    if "log" in actions:
        ctx.log.info("shared %s", [item.pin for item in items])
        for item, member in zip(items, ctx.chunk, strict=True):
            member.log.info("own %d %s", item.n, items[0].pin)
    if "stream" in actions:
        for item, member in zip(items, ctx.chunk, strict=True):
            member.write_stream_sync(item.n)
    if "raise" in actions:
        raise ValueError(f"rejected {[(item.region, item.pin) for item in items]}")
    if "sort" in actions:
        items.sort(key=lambda item: -item.n)
    if "fail" in actions:
        raise aj.Fail("rejected")
    if "cancel" in actions:
        raise aj.Cancel("unwanted")
    if "exit" in actions:
        os._exit(3)
    chunk = [item.n for item in items]
    return [
        ValueError("own")
        if item.action == "own"
        else Receipt(n=item.n, chunk=chunk, tenant=aj.current_tenant(), pid=os.getpid())
        for item in items
        if item.action != "skip"
    ]


OPTIONS: aj.types.JobOptions = {"retries": 1, "retry_delay": 1}


@aj.job("chunks:async", chunk=aj.Chunk(4), **OPTIONS)
async def on_loop(items: list[Item], ctx: aj.JobContext) -> list[Receipt | Exception]:
    return process(items, ctx)


@aj.job("chunks:def", chunk=aj.Chunk(4), **OPTIONS)
def in_thread(items: list[Item], ctx: aj.JobContext) -> list[Receipt | Exception]:
    return process(items, ctx)


@aj.job("chunks:child", chunk=aj.Chunk(4), isolation="process", **OPTIONS)
def in_child(items: list[Item], ctx: aj.JobContext) -> list[Receipt | Exception]:
    return process(items, ctx)


class InClass(aj.Job[Item, Receipt]):
    name = "chunks:class"
    chunk = aj.Chunk(4)
    retries = 1
    retry_delay = 1

    async def perform_chunk(self, items: list[Item], ctx: aj.JobContext) -> list[Receipt | Exception]:
        return process(items, ctx)


def record(event: str, actor: aj.Actor) -> None:
    with Path(os.environ["ACTOR_EVENTS"]).open("a") as file:
        print(event, actor.index, os.getpid(), file=file)


class Model(aj.Actor):
    is_healthy = True

    async def on_start(self) -> None:
        record("start", self)

    async def is_alive(self) -> bool:
        return self.is_healthy

    async def on_stop(self) -> None:
        record("stop", self)


class LargeModel(Model):
    async def on_start(self) -> None:
        await super().on_start()
        self.weights = mmap.mmap(-1, 5 * 1024**3, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)


class KeptModel(Model):
    restart_on_cancel = False


class BrokenModel(aj.Actor):
    async def on_start(self) -> None:
        raise FileNotFoundError("weights.onnx")


class SlowModel(aj.Actor):
    start_timeout = 0.01

    async def on_start(self) -> None:
        time.sleep(600)


@aj.job("models:def", queue="models", retries=1, retry_delay=0)
def generate(ctx: aj.JobContext, action: str = "") -> int:
    model = ctx.actor(Model)
    model.is_healthy = action != "spoil"
    if action == "crash" and ctx.attempt == 1:
        os._exit(1)
    if action == "restart" and ctx.attempt == 1:
        raise aj.RestartActor("The device was lost.")
    if action in ("wait", "ignore"):
        record("running", model)
    while action in ("wait", "ignore"):
        time.sleep(0.01)
        if action == "wait":
            ctx.check_canceled()
    return os.getpid()


@aj.job("models:async", queue="models")
async def generate_async(ctx: aj.JobContext, action: str = "") -> int:
    if action == "wait":
        record("running", ctx.actor(Model))
        await asyncio.Event().wait()
    return os.getpid()


class Summarize(aj.DurableJob[Item, list[int]]):
    name = "models:durable"
    queue = "models"

    async def perform(self, item: Item, ctx: aj.DurableContext) -> list[int]:
        before = await ctx.step("before", lambda: id(ctx.actor(Model)))
        await ctx.sleep("pause", 3600)
        return [before, id(ctx.actor(Model))]
