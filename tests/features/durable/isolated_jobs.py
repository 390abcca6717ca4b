"""Durable handlers that child processes import. They log their effects to a file."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field
from sqlalchemy import create_engine, text

import actorjobs as aj
from actorjobs._jobs.durable.context import get_journal
from actorjobs._jobs.handler.context import Signal

TWO_TRIES = aj.Retry(attempts=2, backoff=aj.Fixed(0))

IN_WORKER: dict[str, Any] = {}
"""The same jobs without isolation, by name."""


class Card(BaseModel):
    pin: str = Field("pin-4711", repr=False)


def isolated(handler: Callable[..., Any]) -> Any:
    name = f"durable:{handler.__name__}"
    IN_WORKER[name] = aj.job(name, retry=TWO_TRIES)(handler)
    return aj.job(name, retry=TWO_TRIES, isolation="process")(handler)


def read(log: str) -> list[str]:
    return Path(log).read_text().splitlines()


def write(log: str, line: str) -> str:
    with Path(log).open("a") as file:
        file.write(f"{line}\n")
    return line


def flaky(log: str, line: str, failures: int = 1) -> str:
    write(log, line)
    if read(log).count(line) <= failures:
        raise OSError("down")
    return line


def wait_for_signal(ctx: aj.DurableContext, log: str, signal: Signal) -> None:
    """Return once the handler's journal has received the signal, in the first attempt."""
    write(log, "use")
    while ctx.attempt == 1 and signal not in get_journal(ctx).signals:
        time.sleep(0.005)


def wait_for_interruption(ctx: aj.DurableContext, log: str) -> None:
    write(log, "use")
    while ctx.attempt == 1:
        ctx.check_canceled()
        time.sleep(0.005)


@aj.job("durable:mail")
def mail(log: str, line: str) -> str:
    return write(log, line)


@isolated
def order(ctx: aj.DurableContext, log: str) -> list[Any]:
    here = threading.get_ident()

    def load() -> None:
        for page in range(ctx.state.get("page", 0), 2):
            flaky(log, f"page {page}", page)
            ctx.checkpoint_sync(page=page + 1)

    def notify() -> str:
        run_id = mail.options(delay=10**6).dispatch_sync(log, "later").id
        flaky(log, "notify")
        return run_id

    results: list[Any] = [ctx.step_sync("same thread", lambda: threading.get_ident() == here)]
    ctx.now_sync("start")
    ctx.step_sync("load", load)
    ctx.step_sync("notify", notify)
    try:
        ctx.options(retry=aj.Retry(1)).step_sync("optional", flaky, log, "optional")
    except aj.StepFailed as error:
        results.append(error.matches(OSError))
    results.append(ctx.wait_for_sync(ctx.dispatch_sync("mail", mail, log, "mail")))
    ctx.sleep_sync("pause", 0.01)
    return [*results, ctx.wait_for_sync("approval", str)]


@isolated
async def fan_out(ctx: aj.DurableContext, log: str) -> list[str]:
    async def branch(name: str) -> str:
        await ctx.step(name, flaky, log, name, name == "b")
        return await ctx.wait_for(name, str)

    return await ctx.gather(*map(branch, "ab"))


@isolated
def mistake(ctx: aj.DurableContext, log: str, name: str) -> None:
    def in_thread() -> None:
        with suppress(BaseException):
            ctx.step_sync("inner", write, log, "inner")

    ctx.step_sync("before", write, log, "before")
    with suppress(BaseException):
        match name:
            case "name":
                ctx.step_sync("before", write, log, "again")
            case "dispatch":
                ctx.wait_for_sync(mail.dispatch_sync(log, "mail"))
            case "checkpoint":
                ctx.checkpoint_sync(page=1)
            case "nested":
                ctx.step_sync("outer", ctx.step_sync, "inner", write, log, "inner")
            case "thread":
                thread = threading.Thread(target=in_thread)
                thread.start()
                thread.join()
            case "transaction":
                engine = create_engine("sqlite://")
                try:
                    with engine.begin() as tx:
                        tx.execute(text("SELECT 1"))
                        ctx.step_sync("debit", write, log, "debit")
                finally:
                    engine.dispose()
            case _:
                pass
    ctx.step_sync("after", write, log, "after")


@isolated
def render(ctx: aj.DurableContext, log: str, until: str) -> None:
    ctx.step_sync("create", write, log, "create")
    try:
        if until == "interruption":
            ctx.step_sync("use", wait_for_interruption, ctx, log)
        elif until == "message":
            ctx.wait_for_sync("finished")
        else:
            ctx.step_sync("use", wait_for_signal, ctx, log, Signal[until.upper()])
        ctx.step_sync("publish", write, log, "publish")
    finally:
        ctx.step_sync("delete", write, log, "delete")


@isolated
def leak_secrets(ctx: aj.DurableContext, log: str) -> None:
    raise aj.Fail(f"{ctx.step_sync('card', Card).pin} is not {ctx.wait_for_sync('card', Card).pin}")


def freeze(log: str) -> None:
    write(log, str(os.getpid()))
    time.sleep(3600)


@isolated
def convert(ctx: aj.DurableContext, log: str) -> int | None:
    try:
        ctx.options(timeout=60).step_sync("convert", freeze, log)
    except aj.StepFailed as error:
        return error.failures if error.matches(TimeoutError) else None
    return None


@isolated
async def convert_async(ctx: aj.DurableContext, log: str) -> int | None:
    try:
        await ctx.options(timeout=60).step("convert", freeze, log)
    except aj.StepFailed as error:
        return error.failures if error.matches(TimeoutError) else None
    return None


@isolated
def copy(ctx: aj.DurableContext, log: str) -> int:
    def copy_pages() -> int:
        if not ctx.state:
            ctx.checkpoint_sync(page=7)
            freeze(log)
        return ctx.state["page"]

    return ctx.options(timeout=60).step_sync("copy", copy_pages)


@isolated
def crash(ctx: aj.DurableContext, log: str) -> None:
    def use() -> None:
        write(log, "use")
        if ctx.attempt == 1:
            os._exit(1)

    ctx.step_sync("create", write, log, "create")
    ctx.step_sync("use", use)


@isolated
def crash_in_every_try(ctx: aj.DurableContext, log: str) -> str:
    def render() -> None:
        write(log, "render")
        os._exit(3)

    try:
        ctx.options(retry=aj.Retry(2, aj.Fixed(0.01))).step_sync("render", render)
    except aj.StepFailed as error:
        ctx.compensate_sync("refund", write, log, "refund")
        return error.message if error.matches(aj.errors.ProcessDied) else ""
    return ""


@isolated
def read_clock(ctx: aj.DurableContext) -> datetime:
    return ctx.now_sync("now")


@isolated
def pause_in_second_step(ctx: aj.DurableContext, log: str) -> None:
    def render() -> None:
        write(log, "render")
        while "resume" not in read(log):
            time.sleep(0.01)

    ctx.step_sync("charge", write, log, "charge")
    ctx.step_sync("render", render)


@isolated
def wait_for_decision(ctx: aj.DurableContext) -> Any:
    received = ctx.wait_any_sync("decision", "approve", "reject")
    return [received.source, received.value]
