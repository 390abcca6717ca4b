"""`ctx.idempotency_key` identifies one piece of work."""

from __future__ import annotations

import re
from email.message import EmailMessage
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model.work_key import derive_run_key, derive_step_key
from actorjobs.testing import InlineDispatcher
from tests.conftest import MakeRuntime
from tests.features.isolated_jobs import read_key_in_child
from tests.support.waiting import until

AWKWARD = 'welcome:42 <"Ünal">@' + "x" * 170
REPLACE = aj.Unique(["product"], while_="active", on_conflict="replace")


@aj.job("keys:async")
async def read_key(ctx: aj.JobContext) -> str:
    return ctx.idempotency_key


@aj.job("keys:sync")
def read_key_sync(ctx: aj.JobContext) -> str:
    return ctx.idempotency_key


async def read_current_key() -> str:
    return aj.current_context().idempotency_key


@aj.job("keys:fulfill")
async def fulfill(ctx: aj.DurableContext) -> str:
    return await ctx.step(AWKWARD, read_current_key)


@aj.job("keys:refund")
async def refund(ctx: aj.DurableContext) -> str:
    return await ctx.step(AWKWARD, read_current_key)


@aj.job("keys:parent")
async def parent(ctx: aj.DurableContext) -> str:
    return await ctx.wait_for(await ctx.dispatch(AWKWARD, read_key))


def assert_is_portable(key: str) -> None:
    assert re.fullmatch(r"[a-z0-9-]+(\.[a-z0-9-]+)*", key)
    assert len(key) <= 128
    message = EmailMessage()
    message["Message-ID"] = f"<{key}@example.org>"
    assert f"<{key}@example.org>" in message.as_string()


@pytest.mark.slow
async def test_one_dispatch_key_gives_each_job_and_tenant_its_own_key(make_runtime: MakeRuntime) -> None:
    jobs = (read_key, read_key_sync, read_key_in_child, fulfill, refund, parent)
    keys = []
    async with make_runtime(*jobs):
        for job in jobs:
            for tenant in (None, "acme", "globex"):
                handle = await job.options(idempotency_key=AWKWARD, tenant=tenant).dispatch()
                keys.append(await handle.result(timeout=60))
                assert (await handle.run()).idempotency_key == AWKWARD
    assert len(set(keys)) == len(keys)
    for key in keys:
        assert_is_portable(key)


async def test_run_without_a_dispatch_key_uses_its_id(make_runtime: MakeRuntime) -> None:
    async with make_runtime(read_key):
        handle = await read_key.dispatch()
        assert await handle.result(timeout=60) == handle.id


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [read_key, fulfill, parent], ids=["run", "step", "child"])
async def test_replay_keeps_the_key_unless_it_repeats_a_success(make_runtime: MakeRuntime, job: Any) -> None:
    keyed = job.options(idempotency_key="order-1", tenant="acme")
    async with make_runtime(read_key, fulfill, parent) as runtime:
        first = await keyed.dispatch()
        key = await first.result(timeout=60)
        await runtime.runs.delete(first.id)
        canceled = await keyed.options(delay=3600).dispatch()
        await canceled.cancel()
        replay = await canceled.replay(delay=0)
        assert await replay.result(timeout=60) == key
        new_key = await (await replay.replay(again=True)).result(timeout=60)
    assert new_key != key
    assert_is_portable(new_key)


async def test_inline_runs_have_the_key_of_a_stored_run(make_runtime: MakeRuntime) -> None:
    keyed = read_key.options(idempotency_key="order-1", tenant="acme")
    async with make_runtime(read_key) as runtime:
        key = await (await keyed.dispatch()).result(timeout=60)
        assert await runtime.perform_envelope(keyed.envelope()) == key
    with InlineDispatcher(jobs=[read_key]):
        handle = await keyed.dispatch()
        assert await handle.result() == key


def test_derivation_is_stable() -> None:
    """A release that changed these values would repeat the effects of unfinished runs."""
    key = derive_run_key(read_key.options(idempotency_key="order-1", tenant="acme").envelope())
    assert key == "f473f89d-bbc4-597e-88fd-bcf31af0311b"
    assert derive_step_key(key, "charge") == "df7d911c-39bd-5a3e-b783-4f1cab2d7bfc"


def test_step_of_a_run_with_a_raw_key_has_a_portable_key() -> None:
    """Runs that an earlier build has stored keep the caller's key."""
    assert_is_portable(derive_step_key(AWKWARD, AWKWARD))


class Price(BaseModel):
    product: int
    cents: dict[str, int]


@pytest.mark.parametrize("encryption", [None, aj.Keys(aj.Keys.generate())], ids=["plain", "encrypted"])
async def test_replacement_renews_the_key_only_for_new_arguments(
    url: str, clock: aj.VirtualClock, encryption: aj.Keys | None
) -> None:
    keys: list[str] = []

    class Push(aj.Job[Price, None]):
        name = "keys:push"
        unique = REPLACE
        retry = aj.Retry(5, aj.Fixed(3600))
        channel: str = "web"

        async def perform(self, payload: Price, ctx: aj.JobContext) -> None:
            keys.append(ctx.idempotency_key)
            raise ConnectionError("The response was lost.")

    async def push(channel: str = "web", **cents: int) -> str:
        attempts = len(keys)
        await Push.build(channel=channel).dispatch(Price(product=7, cents=cents))
        await until(lambda: len(keys) > attempts)
        await clock.settle()
        return keys[-1]

    async with aj.Runtime(store=url, jobs=[Push], clock=clock, encryption=encryption) as runtime:
        first = await push(eur=1, usd=2)
        assert await push(usd=2, eur=1) == first
        second = await push(eur=3)
        assert await push(eur=3) == second
        restored = await push(eur=1, usd=2)
        other_channel = await push("app", eur=1, usd=2)
        assert len({first, second, restored, other_channel}) == 4
        await clock.advance(3600)
        assert keys[-2:] == [other_channel, other_channel]
        assert len(await runtime.runs.list()) == 1
