"""A cancellation holds from the moment of its request, until the same chain or batch is retried."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import TIMEOUT_SECONDS, until

done: list[str] = []
gates: dict[str, asyncio.Event] = {}


@aj.job("videos:work", retries=0)
async def work(name: str) -> None:
    if name in gates:
        raise ConnectionError
    done.append(name)


@aj.job("videos:brief", retention=60)
async def brief() -> None:
    pass


@aj.job("videos:encode")
async def encode(*, finishes: bool) -> None:
    done.append("encode")
    while not gates["encode"].is_set():
        with suppress(asyncio.CancelledError):
            await gates["encode"].wait()
    if not finishes and done.count("encode") == 1:
        raise aj.Snooze(0)


@aj.job("videos:saga", retries=0)
async def saga(ctx: aj.DurableContext) -> None:
    async def book(name: str) -> None:
        if name in gates:
            raise aj.Fail("The refund was declined.")
        done.append(name)

    await ctx.step("charge", book, "charge")
    try:
        await ctx.sleep("wait", 60)
    except aj.RunCanceled:
        await ctx.compensate("refund", book, "refund")
        raise


@pytest.fixture(autouse=True)
def reset() -> None:
    done.clear()
    gates.clear()


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    async with JobHarness(work, saga, store=every_url) as harness:
        yield harness


@pytest.fixture
async def runtime(every_url: str) -> AsyncIterator[aj.Runtime]:
    gates["encode"] = asyncio.Event()
    async with aj.Runtime(store=every_url, jobs=[work, encode]) as runtime:
        yield runtime
        gates["encode"].set()


async def start_chain(runtime: aj.Runtime, *, finishes: bool) -> tuple[str, aj.RunHandle[None]]:
    """Dispatch a chain, and return the ID of its running link with its handle."""
    chain = await aj.chain(encode.step(finishes=finishes), work.step("upload"), work.step("publish")).dispatch()
    await until(lambda: done)
    [link] = await runtime.runs.list(job="videos:encode")
    return link.id, chain


async def list_states(runtime: aj.Runtime) -> list[str]:
    return [run.state for run in await runtime.runs.list(job="videos:work")]


@pytest.mark.parametrize(("selection", "recovery"), [("id", "retry"), ("filter", "replay")])
async def test_later_links_stay_canceled_if_the_running_link_succeeds(
    runtime: aj.Runtime, selection: str, recovery: str
) -> None:
    link_id, chain = await start_chain(runtime, finishes=True)
    if selection == "id":
        await runtime.runs.cancel(link_id)
    else:
        assert (await runtime.runs.cancel_many(job="videos:encode")).done == 1
    assert await list_states(runtime) == ["canceled", "canceled"]
    gates["encode"].set()
    assert (await runtime.runs.wait(link_id, TIMEOUT_SECONDS)).state == "succeeded"

    restored = await getattr(runtime.runs, recovery)(chain.id)
    await runtime.runs.wait(restored.id, TIMEOUT_SECONDS)
    assert done == ["encode", "upload", "publish"]


@pytest.mark.parametrize("force", [False, True])
async def test_retry_of_a_link_that_stopped_restores_the_later_links(runtime: aj.Runtime, force: bool) -> None:
    link_id, chain = await start_chain(runtime, finishes=False)
    await runtime.runs.cancel(link_id)
    await runtime.runs.cancel(link_id, force=force)
    gates["encode"].set()
    assert (await runtime.runs.wait(link_id, TIMEOUT_SECONDS)).state == "canceled"
    await runtime.runs.retry(link_id)
    await chain.result(timeout=TIMEOUT_SECONDS)
    assert done == ["encode", "encode", "upload", "publish"]


async def test_plain_dependent_follows_the_outcome_of_a_canceled_run(runtime: aj.Runtime) -> None:
    first = await encode.dispatch(finishes=True)
    dependent = await work.options(after=first).dispatch("report")
    await until(lambda: done)
    await first.cancel()
    gates["encode"].set()
    await dependent.result(timeout=TIMEOUT_SECONDS)


async def test_retry_of_the_chain_does_not_pass_a_link_that_ended_canceled(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    chain = await aj.chain(work.options(delay=10).step("a"), work.step("b"), work.step("c")).dispatch()
    await runs.cancel((await chain.current()).id)
    assert await list_states(harness.runtime) == ["canceled"] * 3
    await runs.retry(chain.id)
    await harness.advance(20)
    assert done == []


async def test_later_links_stay_canceled_while_a_retry_finishes_the_cancellation(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    chain = await aj.chain(saga.step(), work.step("ship")).dispatch()
    await harness.advance(1)
    link_id = (await chain.current()).id
    gates["refund"] = asyncio.Event()
    await runs.cancel(link_id)
    await harness.advance(1)
    assert (await runs.get(link_id)).state == "dead_lettered"
    gates.clear()
    await runs.retry(link_id)
    assert await list_states(harness.runtime) == ["canceled"]
    await harness.advance(1)
    await runs.replay(link_id)
    await harness.advance(100)
    assert done == ["charge", "refund", "charge", "ship"]


async def test_retry_of_a_chain_has_one_audit_entry_and_one_warning(
    every_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with aj.Runtime(store=every_url, jobs=[work]).client() as client:
        chain = await aj.chain(*(work.step(name) for name in "abcd")).dispatch()
        await chain.cancel()
        await client.runs.retry(chain.id)
        [entry] = [entry for entry in await client.audit.list() if entry.action == "retry"]
    assert entry.target == f"run {chain.id} of videos:work and 3 other links of its chain"
    assert entry.runs == 4
    assert caplog.text.count("No active worker") == 1


async def test_late_cancellation_names_the_active_link(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    await aj.chain(work.step("a"), work.step("b"), saga.step(), work.step("d")).dispatch()
    lone = await work.dispatch("lone")
    await work.options(delay=100).dispatch("unrelated")
    await harness.advance(1)
    [first] = await runs.list(payload={"name": "a"})
    [active] = await runs.list(job="videos:saga")
    assert (await runs._cancellations.apply_to_one(first.id)).summary == (
        f"Nothing was canceled, because run {first.id} has succeeded.",
        f"Its chain has continued with run {active.id} of videos:saga. To stop it, cancel that run.",
    )
    assert len((await runs._cancellations.apply_to_one(lone.id)).summary) == 1
    await harness.advance(70)
    assert "d" in done
    assert len((await runs._cancellations.apply_to_one(first.id)).summary) == 1


async def cancel_batch(harness: JobHarness) -> Any:
    """Cancel a batch with a chain, another member, and every kind of callback."""
    callbacks = {"then": work.envelope("then"), "catch": work.envelope("catch"), "finally_": work.envelope("finally")}
    async with harness.runtime.batch("import", **callbacks) as batch:
        await batch.dispatch(aj.chain(work.options(delay=10).step("a"), work.step("b"), work.step("c")))
        await batch.dispatch(work.options(delay=10), "other")
    await harness.runtime.batches.cancel(batch.id)
    await harness.advance(1)
    assert done == ["finally"]
    done.clear()
    return batch


@pytest.mark.slow_variants
@pytest.mark.parametrize(("recovery", "link"), [("retry", "b"), ("retry", "a"), ("replay", "b"), ("replay", "c")])
async def test_recovery_of_a_run_restores_its_chain_but_not_its_batch(
    harness: JobHarness, recovery: str, link: str
) -> None:
    runtime = harness.runtime
    batch = await cancel_batch(harness)
    [run] = await runtime.runs.list(payload={"name": link})
    await getattr(runtime.runs, recovery)(run.id)
    await harness.advance(20)
    assert done == ["a", "b", "c", "finally"]
    info = await runtime.batches.get(batch.id)
    assert info.canceled_at is not None
    assert info.state == "failed"

    done.clear()
    await runtime.batches.retry(batch.id)
    await harness.advance(20)
    assert done == ["other", "then", "finally"]


async def test_bulk_retry_of_every_member_leaves_the_batch_canceled(harness: JobHarness) -> None:
    batch = await cancel_batch(harness)
    result = await harness.runtime.runs.retry_many(batch=batch.id, state="canceled")
    assert result.notes[0].endswith(f"To resume it, use `batches retry {batch.id}`.")
    await harness.advance(20)
    assert sorted(done) == ["a", "b", "c", "finally", "other"]
    assert (await harness.runtime.batches.get(batch.id)).canceled_at is not None


@pytest.mark.parametrize("recovery", ["retry_many", "replay_many"])
async def test_bulk_recovery_of_a_first_link_warns_about_its_chain(harness: JobHarness, recovery: str) -> None:
    await cancel_batch(harness)
    result = await getattr(harness.runtime.runs, recovery)(payload={"name": "a"}, state="canceled")
    assert result.notes[0].startswith("A chain cannot finish")


async def test_retention_keeps_the_plain_dependency_of_a_canceled_run(every_url: str) -> None:
    async with JobHarness(work, brief, store=every_url) as harness:
        first = await brief.options(delay=10).dispatch()
        await work.options(after=first).dispatch("report")
        await first.cancel()
        await harness.advance(900)
        await harness.runtime.runs.retry(first.id)
        await harness.advance(20)
    assert done == ["report"]


async def test_retry_of_a_nested_batch_leaves_the_outer_batch_canceled(harness: JobHarness) -> None:
    batches = harness.runtime.batches
    async with (
        harness.runtime.batch("outer", then=work.envelope("outer then")) as outer,
        outer.batch("inner", then=work.envelope("inner then")) as inner,
    ):
        await inner.dispatch(work.options(delay=10), "member")
    await batches.cancel(outer.id)
    await batches.retry(inner.id)
    await harness.advance(20)
    assert done == ["member", "inner then"]
    await batches.retry(outer.id)
    await harness.advance(1)
    assert done[2:] == ["outer then"]
