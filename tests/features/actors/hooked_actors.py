"""Actors with scripted hooks, and their jobs, which child processes import.

Files connect them to the test: they append to `events`, and wait for `released` to exist.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import time
from contextlib import AsyncExitStack
from pathlib import Path

import anyio
from pydantic import BaseModel

import actorjobs as aj
from tests.support.waiting import until


def get_path(name: str) -> Path:
    return Path(os.environ["ACTOR_DIRECTORY"], name)


def record(event: str, value: int) -> None:
    with get_path("events").open("a") as file:
        file.write(f"{event}:{value}\n")


def read(event: str) -> list[int]:
    lines = (line.partition(":") for line in get_path("events").read_text().splitlines())
    return [int(value) for name, _, value in lines if name == event]


class Scripted(aj.Actor):
    """An actor whose first instance pauses in one hook, and then acts as `ACTOR_SCRIPT` says."""

    def __init__(self) -> None:
        self.number = len(read("created"))
        record("created", os.getpid())
        self.hook, self.behavior, self.moment = os.environ["ACTOR_SCRIPT"].split()
        if self.number > 0:
            self.hook = ""

    def is_paused(self, hook: str) -> bool:
        return hook == self.hook and not get_path("released").exists()

    def finish(self, hook: str) -> bool:
        if hook == self.hook and self.behavior == "raises":
            raise OSError("broken")
        if hook == self.hook and self.behavior == "canceled":
            raise asyncio.CancelledError
        record(f"{hook} returned", self.number)
        return self.hook != "on_stop" or self.moment == "idle_shutdown"  # A failed check leads to `on_stop`.


class AsyncHooks(Scripted):
    async def on_start(self) -> None:
        await self.call("on_start")

    async def is_alive(self) -> bool:
        return await self.call("is_alive")

    async def on_stop(self) -> None:
        await self.call("on_stop")

    async def call(self, hook: str) -> bool:
        record(hook, self.number)
        while self.is_paused(hook):
            try:
                await asyncio.sleep(0.005)
            except asyncio.CancelledError:
                record(f"{hook} canceled", self.number)
                if self.behavior == "hangs":
                    raise
        return self.finish(hook)


class PlainHooks(Scripted):
    def on_start(self) -> None:
        self.call("on_start")

    def is_alive(self) -> bool:
        return self.call("is_alive")

    def on_stop(self) -> None:
        self.call("on_stop")

    def call(self, hook: str) -> bool:
        record(hook, self.number)
        while self.is_paused(hook):
            time.sleep(0.005)
        return self.finish(hook)


@aj.job("hooks:work", retries=0)
def work(number: int) -> int:
    record("work", number)
    return os.getpid()


class LazyClient(aj.Actor):
    """An actor that always starts, but whose server is down until it is released."""

    def is_alive(self) -> bool:
        return get_path("released").exists()

    def on_stop(self) -> None:
        record("closed", self.index)


class Item(BaseModel):
    n: int


class Database(aj.Actor):
    """An actor whose connection raises an error in any thread but the thread of `on_start`."""

    def on_start(self) -> None:
        self.db = sqlite3.connect(":memory:")

    def is_alive(self) -> bool:
        return self.double(1) == 2

    def on_stop(self) -> None:
        self.db.close()
        record("closed", self.index)

    def double(self, number: int) -> int:
        return int(self.db.execute("SELECT 2 * ?", (number,)).fetchone()[0])


@aj.job("hooks:double", retries=0)
def double(item: Item, ctx: aj.JobContext) -> int:
    record("running", ctx.actor(Database).index)
    while not get_path("released").exists():
        time.sleep(0.005)
    ctx.checkpoint_sync(number=item.n)
    return ctx.actor(Database).double(item.n)


@aj.job("hooks:double-durable", retries=0)
def double_durable(item: Item, ctx: aj.DurableContext) -> int:
    return ctx.step_sync("double", ctx.actor(Database).double, item.n)


@aj.job("hooks:double-chunk", retries=0, chunk=aj.Chunk(3))
def double_chunk(items: list[Item], ctx: aj.JobContext) -> list[int]:
    return [ctx.actor(Database).double(item.n) for item in items]


class Listener(aj.Actor):
    """An actor with a task group that fails on request."""

    async def on_start(self) -> None:
        self.should_fail = asyncio.Event()
        self.stack = AsyncExitStack()
        self.group = await self.stack.enter_async_context(anyio.create_task_group())
        self.group.start_soon(self.listen)

    async def on_stop(self) -> None:
        record("step", 2)
        self.group.cancel_scope.cancel()
        await self.stack.aclose()

    async def listen(self) -> None:
        await self.should_fail.wait()
        raise ConnectionError("The feed was closed.")


@aj.job("hooks:break-listener", retries=0)
async def break_listener(ctx: aj.JobContext) -> None:
    listener = ctx.actor(Listener)
    listener.should_fail.set()
    await until(lambda: listener.group.cancel_scope.cancel_called)
    await ctx.checkpoint(has_failed=True)  # The round trip would leave time for an early `on_stop`.
    record("step", 1)
