"""A copy of an attempt's context expires when the handler returns."""

from __future__ import annotations

import asyncio
import threading
from contextvars import Context, copy_context
from types import SimpleNamespace
from typing import Any

import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import TracerProvider
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._engine import handler_call
from actorjobs._model.principal import acting_as, current_principal
from actorjobs._worker import worker
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until

copies: list[Context] = []


def keep_copies() -> None:
    copies.append(copy_context())
    with aj.tenant("other"), acting_as("ann"):
        copies.append(copy_context())


class Item(BaseModel):
    pass


@aj.job("expiry:child")
async def child() -> None: ...


@aj.job("expiry:async")
async def on_loop(item: Item) -> None:
    keep_copies()


@aj.job("expiry:def")
def in_thread(item: Item) -> None:
    keep_copies()


@aj.job("expiry:chunk", chunk=aj.Chunk(2, wait=0))
async def chunked(items: list[Item]) -> None:
    keep_copies()


@aj.job("expiry:durable")
async def durable(item: Item, ctx: aj.DurableContext) -> None:
    keep_copies()
    await ctx.step("copy", keep_copies)


@aj.job("expiry:isolated", isolation="process")
def isolated() -> list[str | None]:
    keep_copies()
    return [copy.run(aj.current_tenant) for copy in copies]


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [durable, on_loop, in_thread, chunked], ids=lambda job: job.name)
async def test_copy_inherits_nothing(make_runtime: MakeRuntime, job: Any) -> None:
    copies.clear()
    async with make_runtime(job, child, tracer_provider=TracerProvider(shutdown_on_exit=False)) as runtime:
        token = context.attach(baggage.set_baggage("plan", "gold"))
        parent = await job.options(tenant="acme").dispatch(Item())
        context.detach(token)
        await parent.result()
        for copy in copies:
            assert (copy.run(aj.current_tenant), copy.run(current_principal)) == (None, None)
            with pytest.raises(aj.errors.ContextMissing):
                copy.run(aj.current_context)
            with pytest.raises(aj.errors.PolicyDenied, match="has lost its tenant"):
                await asyncio.to_thread(copy.run, child.dispatch_sync)
            run = await asyncio.to_thread(copy.run, aj.tenant(None)(child.dispatch_sync))
            envelope = await runtime.store.runs.envelope(run.id)
            assert {envelope.tenant, envelope.parent, envelope.idempotency_key, envelope.baggage} == {None}
            assert (await run.run()).trace_id != (await parent.run()).trace_id


@pytest.mark.slow_variants
@pytest.mark.parametrize("policy", [None, aj.TenantIsolation()])
async def test_task_that_has_lost_its_tenant_must_name_one(make_runtime: MakeRuntime, policy: Any) -> None:
    async def use_runtime() -> None:
        for refused in (
            lambda: runtime.runs.get(parent.id),
            lambda: runtime.runs.cancel_many(job=child.name),
            lambda: runtime.queues.pause("default"),
            lambda: runtime.dispatch_many([child.envelope(), child.envelope()]),
            runtime.runs.list,
            runtime.batches.list,
            runtime.batch("import").__aenter__,
        ):
            with pytest.raises(aj.errors.PolicyDenied, match=f"outlived the handler of run {parent.id}"):
                await refused()
        await child.options(tenant="acme").dispatch()
        with aj.tenant("acme"):
            await child.dispatch()
            assert len(await runtime.runs.list()) == 3

    copies.clear()
    async with make_runtime(on_loop, child, policy=policy) as runtime:
        parent = await on_loop.options(tenant="acme").dispatch(Item())
        await parent.result()
        await asyncio.create_task(use_runtime(), context=copies[0])


async def test_task_of_a_handler_without_a_tenant_loses_nothing(make_runtime: MakeRuntime) -> None:
    async def use_runtime() -> None:
        await runtime.runs.get((await child.dispatch()).id)

    copies.clear()
    async with make_runtime(on_loop, child) as runtime:
        await (await on_loop.dispatch(Item())).result()
        await asyncio.create_task(use_runtime(), context=copies[0])


async def copy_in_middleware(ctx: aj.JobContext, call_next: Any) -> Any:
    keep_copies()
    return await call_next()


@pytest.mark.slow
async def test_copies_expire_in_the_child_and_its_middleware(make_runtime: MakeRuntime) -> None:
    async with make_runtime(isolated, queues={"default": 1}, middleware=[copy_in_middleware]):
        await (await isolated.options(tenant="acme").dispatch()).result()
        tenants = await (await isolated.options(tenant="globex").dispatch()).result()
    assert tenants == [None] * 4 + ["globex", "other"] * 2


async def test_task_keeps_the_tenant_of_its_own_block(make_runtime: MakeRuntime) -> None:
    tasks: list[asyncio.Task[Any]] = []
    has_finished = asyncio.Event()

    async def outlive() -> Any:
        with aj.tenant("own"):
            await has_finished.wait()
            inside = aj.current_tenant()
        return inside, aj.current_tenant()

    @aj.job("expiry:spawn")
    async def spawn() -> None:
        tasks.append(asyncio.create_task(outlive()))
        await asyncio.sleep(0)

    async with make_runtime(spawn):
        await (await spawn.options(tenant="acme").dispatch()).result()
        has_finished.set()
        assert await tasks[0] == ("own", None)


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["middleware", "handler", "step"])
async def test_abandoned_thread_keeps_its_tenant_until_it_returns(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(handler_call, "CANCEL_GRACE_SECONDS", 0)
    copies.clear()
    may_return = threading.Event()

    def block() -> None:
        keep_copies()
        may_return.wait(TIMEOUT_SECONDS)

    async def in_step(ctx: aj.DurableContext) -> None:
        await ctx.step("block", block)

    async def stop_waiting(ctx: aj.JobContext, call_next: Any) -> None:
        call = asyncio.create_task(call_next())
        await until(lambda: copies)
        call.cancel()

    job = aj.job("expiry:blocked")(in_step if kind == "step" else block)
    async with make_runtime(job, middleware=[stop_waiting] if kind == "middleware" else []) as runtime:
        run = await job.options(tenant="acme").dispatch()
        await until(lambda: copies)
        if kind != "middleware":
            await run.cancel(force=True)
        await runtime.runs.wait(run.id, timeout=TIMEOUT_SECONDS)
        tenant = copies[0].run(aj.current_tenant)
        may_return.set()
        assert tenant == "acme"
        await until(lambda: copies[0].run(aj.current_tenant) is None)


async def test_interrupted_step_cannot_dispatch_later(make_runtime: MakeRuntime) -> None:
    copies.clear()

    async def hang() -> None:
        keep_copies()
        await asyncio.Event().wait()

    @aj.job("expiry:interrupted")
    async def interrupted(ctx: aj.DurableContext) -> None:
        await ctx.step("hang", hang)

    def dispatch() -> None:
        with pytest.raises(aj.errors.AttemptCanceled):
            child.dispatch_sync()

    async with make_runtime(interrupted, child) as runtime:
        run = await interrupted.dispatch()
        await until(lambda: copies)
        await run.cancel(force=True)
        await runtime.runs.wait(run.id, timeout=TIMEOUT_SECONDS)
        await asyncio.to_thread(copies[0].run, dispatch)


@pytest.mark.slow_variants
@pytest.mark.parametrize("flag", [1, 0])
async def test_worker_warns_if_threads_inherit_context(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, flag: int
) -> None:
    monkeypatch.setattr(worker, "sys", SimpleNamespace(flags=SimpleNamespace(thread_inherit_context=flag)))
    async with make_runtime(child):
        assert caplog.text.count("thread_inherit_context flag") == flag
