"""A durable handler that reads `ctx.idempotency_key` between steps logs a warning."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing import InlineDispatcher, fake_context
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import TIMEOUT_SECONDS

WARNING = "reads ctx.idempotency_key between steps"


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


def warned_jobs(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message.split()[1] for message in caplog.messages if WARNING in message]


async def test_each_worker_warns_once_per_job(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        caplog.clear()
        async with aj.Runtime(store=sqlite_url, jobs=MISTAKES):
            for job in MISTAKES * 2:
                await (await job.dispatch()).result(TIMEOUT_SECONDS)
        assert warned_jobs(caplog) == [job.name for job in MISTAKES]


@pytest.mark.slow
async def test_child_process_warns_once_per_job(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    jobs: list[Any] = [pay_isolated, pay_isolated_sync]
    async with aj.Runtime(store=sqlite_url, jobs=jobs, queues={"default": 1}):
        for job in jobs * 2:
            await (await job.dispatch()).result(TIMEOUT_SECONDS)
    assert warned_jobs(caplog) == [job.name for job in jobs]


async def test_harness_warns_once_per_job(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async with JobHarness(pay, store=sqlite_url) as harness:
        await pay.dispatch()
        await pay.dispatch()
        await harness.drain()
    assert warned_jobs(caplog) == [pay.name]


async def test_each_inline_dispatcher_warns_once_per_job(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        caplog.clear()
        with InlineDispatcher():
            for job in MISTAKES * 2:
                await job.dispatch()
        assert warned_jobs(caplog) == [job.name for job in MISTAKES]


async def test_each_fake_context_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    await pay(fake_context())
    pay_sync(fake_context())
    assert warned_jobs(caplog) == ["fake:job", "fake:job"]


async def test_fake_context_does_not_warn_outside_durable_handlers(caplog: pytest.LogCaptureFixture) -> None:
    @aj.job("keys:lambda")
    async def pay_correctly(ctx: aj.DurableContext) -> str:
        return await ctx.step("charge", lambda: ctx.idempotency_key)

    ctx = fake_context()
    assert await pay_correctly(ctx) != ctx.idempotency_key
    assert await plain(ctx) == ctx.idempotency_key
    assert not warned_jobs(caplog)


async def test_recommended_forms_get_distinct_keys_without_a_warning(
    sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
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
    assert not warned_jobs(caplog)
