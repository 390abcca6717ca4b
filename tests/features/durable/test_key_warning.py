"""A starting worker warns about steps that share the run's idempotency key."""

from __future__ import annotations

import inspect
from tokenize import TokenError
from typing import Any
from unittest.mock import Mock

import pytest

import actorjobs as aj

WARNING = "ctx.idempotency_key is read outside this step"


def new_job() -> Any:
    @aj.job("installments")
    async def pay(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", print, ctx.idempotency_key)

    return pay


async def test_every_worker_logs_the_result_of_one_analysis(
    sqlite_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_source = Mock(wraps=inspect.getsourcelines)
    monkeypatch.setattr(inspect, "getsourcelines", read_source)
    job = new_job()
    async with aj.Runtime(store=sqlite_url, jobs=[job]).client():
        assert WARNING not in caplog.text
    for count in (1, 2):
        async with aj.Runtime(store=sqlite_url, jobs=[job], defaults=aj.JobDefaults(timeout=count)):
            assert caplog.text.count(WARNING) == count
    assert read_source.call_count == 1


async def test_worker_starts_if_the_analysis_fails(
    sqlite_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspect, "getsourcelines", Mock(side_effect=TokenError))
    async with aj.Runtime(store=sqlite_url, jobs=[new_job()]):
        assert WARNING not in caplog.text


@pytest.mark.slow
async def test_recommended_forms_give_each_step_its_own_key(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    def charge_sync(key: str | None = None) -> str:
        return key or aj.current_context().idempotency_key

    async def charge(key: str | None = None) -> str:
        return charge_sync(key)

    @aj.job("child")
    async def child(ctx: aj.JobContext) -> str:
        return ctx.idempotency_key

    @aj.job("async")
    async def pay(ctx: aj.DurableContext) -> list[str]:
        return [
            ctx.idempotency_key,
            await ctx.step("async", charge),
            await ctx.step("def", charge_sync),
            await ctx.step("async in a lambda", lambda: charge(key=ctx.idempotency_key)),
            await ctx.step("def in a lambda", lambda: charge_sync(key=ctx.idempotency_key)),
            await ctx.wait_for(await ctx.dispatch("first child", child)),
            await ctx.wait_for(await ctx.dispatch("second child", child)),
        ]

    @aj.job("def")
    def pay_sync(ctx: aj.DurableContext) -> list[str]:
        return [
            ctx.idempotency_key,
            ctx.step_sync("def", charge_sync),
            ctx.step_sync("def in a lambda", lambda: charge_sync(key=ctx.idempotency_key)),
        ]

    async with aj.Runtime(store=sqlite_url, jobs=[pay, pay_sync, child]):
        keys = await (await pay.dispatch()).result() + await (await pay_sync.dispatch()).result()
    assert len(set(keys)) == len(keys)
    assert WARNING not in caplog.text
