"""Handlers that child processes import."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import nullcontext, suppress

from pydantic import BaseModel, Field

import actorjobs as aj

MAX_SIZE = 4 * 1024 * 1024


class Card(BaseModel):
    pin: str = Field(repr=False)


@aj.job("logs:isolated", isolation="process", retries=0)
def log_and_hang(ctx: aj.JobContext) -> None:
    thread = threading.Thread(target=ctx.log.info, args=("from a thread",))
    thread.start()
    thread.join()
    logging.getLogger("shop").info("hidden")
    logging.getLogger("shop").warning("printed")
    ctx.progress_sync(0.5)
    time.sleep(600)


async def issue() -> Card:
    aj.current_context().log.info("issuing %s", "step-pin")
    return Card(pin="step-pin")


@aj.job("logs:pay", messages={"card": Card})
async def pay(ctx: aj.DurableContext) -> None:
    ctx.log.info("start")
    issued = await ctx.step("issue", issue)
    ctx.log.info("issued")
    received = await ctx.wait_for("card", Card)
    ctx.log.info("paying with %s and %s", issued.pin, received.pin)


@aj.job("logs:pay-isolated", messages={"card": Card}, isolation="process")
async def pay_isolated(ctx: aj.DurableContext) -> None:
    await pay(ctx)


@aj.job("large:isolated", isolation="process", max_size=MAX_SIZE, retries=1, retry_delay=0)
async def resume_isolated(ctx: aj.JobContext, text: str) -> str:
    if not ctx.state:
        await ctx.checkpoint(text=text)
        raise ConnectionError
    assert ctx.state["text"] == text
    return text


@aj.job("test:greet", isolation="process")
def greet(name: str) -> str:
    return name


@aj.job("keys:isolated", isolation="process")
def read_key_in_child(ctx: aj.JobContext) -> str:
    return ctx.idempotency_key


@aj.job("isolation:read_in_child", isolation="process")
async def read_as_in_child(run_id: str, tenant: str | None) -> bool:
    with nullcontext() if tenant is None else aj.tenant(tenant), suppress(aj.errors.PolicyDenied):
        return bool(await read_key_in_child.handle(run_id).run())
    return False


@aj.job("status:read_in_child", isolation="process")
async def read_current_in_child(run_id: str) -> str:
    return (await read_key_in_child.handle(run_id).current()).job
