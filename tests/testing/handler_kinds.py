"""The same work in every kind of handler, in a module that child processes can import."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from opentelemetry import trace
from pydantic import BaseModel

import actorjobs as aj

OPTIONS: dict[str, Any] = {"retry": aj.Retry(2, aj.Fixed(0), never=(TimeoutError, PermissionError))}
ERRORS = {"fail": ConnectionError, "deny": PermissionError}

shard = ContextVar("shard", default="primary")


class Work(BaseModel):
    """An action, which reports to the test through the files in `directory`.

    After a cancellation, `wait` stops, `translate` raises another error, and `linger`
    continues until the file `finish` exists.
    """

    action: str
    directory: Path
    values: tuple[UUID, date, Decimal, set[int]] = (UUID(int=1), date(2030, 1, 1), Decimal("1.10"), {1})

    @property
    def is_waiting(self) -> bool:
        return self.action in ("wait", "translate", "linger") and not (self.directory / "finish").exists()

    @property
    def calls(self) -> int:
        return len(list(self.directory.glob("call-*")))


async def select_shard(ctx: aj.JobContext, call_next: Any) -> Any:
    shard.set("eu")
    ctx.log.warning("middleware started")
    try:
        return await call_next()
    except Exception as error:
        ctx.log.warning("middleware caught %s", type(error).__name__)
        raise


@contextmanager
def start(work: Work) -> Generator[dict[str, Any]]:
    aj.current_context().log.warning("from ctx.log")
    logging.getLogger("shop").warning("from a logger")
    (work.directory / f"call-{work.calls}").touch()
    if work.action in ERRORS:
        raise ERRORS[work.action]
    try:
        yield {
            "values": repr(work.values),
            "tenant": aj.current_tenant(),
            "trace": trace.format_trace_id(trace.get_current_span().get_span_context().trace_id),
            "shard": shard.get(),
        }
    finally:
        if work.action == "translate":
            raise ConnectionError("The request was aborted.")


async def on_loop(work: Work) -> dict[str, Any]:
    with start(work) as report:
        while work.is_waiting:
            try:
                await asyncio.sleep(0.005)
            except asyncio.CancelledError:
                if work.action != "linger":
                    raise
        return report


def in_thread(work: Work) -> dict[str, Any]:
    with start(work) as report:
        while work.is_waiting:
            time.sleep(0.005)
            if work.action != "linger":
                aj.current_context().check_canceled()
        return report


async def call_async_step(work: Work, ctx: aj.DurableContext) -> dict[str, Any]:
    return await ctx.step("work", on_loop, work)


async def call_def_step(work: Work, ctx: aj.DurableContext) -> dict[str, Any]:
    return await ctx.step("work", in_thread, work)


async def call_branch(work: Work, ctx: aj.DurableContext) -> dict[str, Any]:
    [report] = await ctx.gather(ctx.step("work", on_loop, work))
    return report


def call_step_sync(work: Work, ctx: aj.DurableContext) -> dict[str, Any]:
    return ctx.step_sync("work", in_thread, work)


async def call_each(works: list[Work]) -> list[dict[str, Any]]:
    return [await on_loop(work) for work in works]


@aj.job("kinds:isolated-async", isolation="process", **OPTIONS)
async def isolated_async(work: Work) -> dict[str, Any]:
    return await on_loop(work)


@aj.job("kinds:isolated-def", isolation="process", **OPTIONS)
def isolated_def(work: Work) -> dict[str, Any]:
    return in_thread(work)


@aj.job("kinds:isolated-step", isolation="process", **OPTIONS)
async def isolated_step(work: Work, ctx: aj.DurableContext) -> dict[str, Any]:
    return await ctx.step("work", in_thread, work)


KINDS: dict[str, Any] = {
    "async": aj.job("kinds:async", **OPTIONS)(on_loop),
    "def": aj.job("kinds:def", **OPTIONS)(in_thread),
    "async step": aj.job("kinds:async-step", **OPTIONS)(call_async_step),
    "def step": aj.job("kinds:def-step", **OPTIONS)(call_def_step),
    "step in branch": aj.job("kinds:branch", **OPTIONS)(call_branch),
    "step in def": aj.job("kinds:step-sync", **OPTIONS)(call_step_sync),
    "chunk": aj.job("kinds:chunk", chunk=aj.Chunk(2, wait=0), **OPTIONS)(call_each),
    "isolated async": isolated_async,
    "isolated def": isolated_def,
    "isolated step": isolated_step,
}
