"""Cancellation honors anyio's shields, and reaches plain asyncio code only once."""

from __future__ import annotations

import asyncio

import anyio
import pytest

import actorjobs as aj
from actorjobs._engine import handler_call
from actorjobs._runtime.inline import perform
from tests.conftest import MakeRuntime
from tests.support.waiting import until

seen: list[str] = []


@pytest.fixture(autouse=True)
def fresh() -> None:
    seen.clear()


@aj.job("test:shielded", retry=aj.Retry(attempts=1))
async def shielded(ctx: aj.JobContext, endless: bool = False) -> None:
    try:
        with anyio.CancelScope(shield=True), anyio.CancelScope():
            seen.append("started")
            await until(lambda: ctx.cancel_reason)
            await asyncio.sleep(0)
            await anyio.sleep(3600 if endless else 0.01)
            seen.append("finished")
        await asyncio.sleep(0)
        seen.append("not canceled")
    finally:
        await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        seen.append("cleaned up")


@pytest.mark.slow_variants
@pytest.mark.parametrize("cause", ["timeout", "cancel", "shutdown", "inline timeout"])
async def test_a_shielded_scope_finishes_before_the_handler_is_canceled(make_runtime: MakeRuntime, cause: str) -> None:
    job = shielded.options(timeout=0.05) if "timeout" in cause else shielded.options()
    async with make_runtime(shielded, grace=0) as runtime:
        if cause == "inline timeout":
            with pytest.raises(TimeoutError):
                await runtime.perform_envelope(job.envelope())
        else:
            handle = await job.dispatch()
            await until(lambda: seen)
            if cause == "cancel":
                await runtime.runs.cancel(handle.id)
            if cause != "shutdown":
                await runtime.runs.wait(handle.id, timeout=60)
    assert seen == ["started", "finished", "cleaned up"]


@pytest.mark.parametrize("in_worker", [True, False])
async def test_a_shield_ends_with_the_grace_period(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, in_worker: bool
) -> None:
    for module in (handler_call, perform):
        monkeypatch.setattr(module, "CANCEL_GRACE_SECONDS", 0.05)
    job = shielded.options(timeout=0.05)
    async with make_runtime(shielded) as runtime:
        if in_worker:
            await runtime.runs.wait((await job.dispatch(endless=True)).id, timeout=60)
        else:
            with pytest.raises(aj.ActorJobsError, match="its handler kept running"):
                await runtime.perform_envelope(job.envelope(endless=True))
        await until(lambda: "cleaned up" in seen)
    assert seen == ["started", "cleaned up"]


async def test_a_shield_survives_the_cancellation_of_an_inline_caller(make_runtime: MakeRuntime) -> None:
    release = asyncio.Event()

    @aj.job("test:waits")
    async def waits() -> None:
        with anyio.CancelScope(shield=True):
            seen.append("started")
            await release.wait()
            seen.append("finished")
        await asyncio.Event().wait()

    async with make_runtime(waits) as runtime:
        caller = asyncio.create_task(runtime.perform_envelope(waits.envelope()))
        await until(lambda: seen)
        caller.cancel()
        await asyncio.sleep(0.01)
        release.set()
        with pytest.raises(asyncio.CancelledError):
            await caller
    assert seen == ["started", "finished"]
