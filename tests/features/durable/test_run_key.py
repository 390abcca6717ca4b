"""A durable handler that reads `ctx.idempotency_key` between steps raises `NotDurable`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.errors import NotDurable
from actorjobs.testing import InlineDispatcher, fake_context
from tests.support.waiting import TIMEOUT_SECONDS

ERROR = "ctx.idempotency_key was read"


class Provider:
    def headers(self, ctx: aj.JobContext) -> dict[str, str]:
        return {"Idempotency-Key": ctx.idempotency_key}


def charge_sync(key: str | None = None) -> str:
    return key or aj.current_context().idempotency_key


async def charge(key: str | None = None) -> str:
    return charge_sync(key)


@aj.job("keys:async")
async def pay(ctx: aj.DurableContext) -> None:
    for number in range(3):
        await ctx.step(f"charge {number}", len, Provider().headers(ctx))


@aj.job("keys:def")
def pay_sync(ctx: aj.DurableContext) -> None:
    for number in range(3):
        ctx.step_sync(f"charge {number}", len, Provider().headers(ctx))


@aj.job("keys:branches")
async def pay_in_branches(ctx: aj.DurableContext) -> None:
    async def branch(name: str) -> None:
        await ctx.step(name, charge, ctx.idempotency_key)

    await ctx.gather(branch("first"), branch("second"))


@aj.job("keys:executor")
async def pay_in_executor(ctx: aj.DurableContext) -> None:
    async def call_provider() -> None:
        await asyncio.get_running_loop().run_in_executor(None, Provider().headers, ctx)

    await ctx.step("charge", call_provider)


@aj.job("keys:isolated_async", isolation="process")
async def pay_isolated(ctx: aj.DurableContext) -> None:
    await ctx.step("charge", len, Provider().headers(ctx))


@aj.job("keys:isolated_def", isolation="process")
def pay_isolated_sync(ctx: aj.DurableContext) -> None:
    ctx.step_sync("charge", len, Provider().headers(ctx))


@aj.job("keys:plain")
async def plain(ctx: aj.JobContext) -> str:
    return ctx.idempotency_key


MISTAKES: list[Any] = [pay, pay_sync, pay_in_branches, pay_in_executor]


async def check_dead_letter(runtime: aj.Runtime, job: Any) -> None:
    run = await runtime.runs.wait((await job.dispatch()).id, TIMEOUT_SECONDS)
    [error] = run.errors
    assert (run.state, error.name, ERROR in error.message) == ("dead_lettered", "NotDurable", True)


async def test_run_is_dead_lettered(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=MISTAKES) as runtime:
        for job in MISTAKES:
            await check_dead_letter(runtime, job)


@pytest.mark.slow
async def test_isolated_run_is_dead_lettered(sqlite_url: str) -> None:
    jobs: list[Any] = [pay_isolated, pay_isolated_sync]
    async with aj.Runtime(store=sqlite_url, jobs=jobs, queues={"default": 1}) as runtime:
        for job in jobs:
            await check_dead_letter(runtime, job)


@pytest.mark.parametrize("job", MISTAKES)
async def test_inline_dispatcher_raises(job: Any) -> None:
    with InlineDispatcher(), pytest.raises(NotDurable, match=ERROR):
        await job.dispatch()


async def test_fake_context_raises() -> None:
    with pytest.raises(NotDurable, match=ERROR):
        await pay(fake_context())
    with pytest.raises(NotDurable, match=ERROR):
        pay_sync(fake_context())


async def test_fake_context_has_a_key_outside_durable_handlers() -> None:
    @aj.job("keys:lambda")
    async def pay_correctly(ctx: aj.DurableContext) -> str:
        return await ctx.step("charge", lambda: ctx.idempotency_key)

    ctx = fake_context()
    assert await pay_correctly(ctx) != ctx.idempotency_key
    assert await plain(ctx) == ctx.idempotency_key


async def test_recommended_forms_get_distinct_keys(sqlite_url: str) -> None:
    run_keys: set[str] = set()

    async def middleware(ctx: aj.JobContext, call_next: Callable[[aj.JobContext], Awaitable[Any]]) -> Any:
        run_keys.add(ctx.idempotency_key)
        try:
            return await call_next(ctx)
        finally:
            run_keys.add(ctx.idempotency_key)

    @aj.job("async")
    async def correct(ctx: aj.DurableContext) -> list[str]:
        ctx.log.info("Started %r", ctx)
        return [
            str(ctx.uuid("reference")),
            await ctx.step("async", charge),
            await ctx.step("def", charge_sync),
            await ctx.step("async in a lambda", lambda: charge(key=ctx.idempotency_key)),
            *await ctx.gather(ctx.step("in a branch", charge)),
            await ctx.compensate("compensation", charge),
        ]

    @aj.job("def")
    def correct_sync(ctx: aj.DurableContext) -> list[str]:
        ctx.wait_for_sync(ctx.dispatch_sync("child", plain))
        return [ctx.step_sync("def", charge_sync), ctx.compensate_sync("compensation", charge_sync)]

    keys: list[str] = []
    async with aj.Runtime(store=sqlite_url, jobs=[correct, correct_sync, plain], middleware=[middleware]):
        for job in (correct, correct_sync):
            keys += await (await job.dispatch()).result(TIMEOUT_SECONDS)
    assert len(run_keys) == 3
    assert len({*keys, *run_keys}) == len(keys) + 3
